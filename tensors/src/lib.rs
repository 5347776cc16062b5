//! The elements of tensors: their types, their raw bytes, missing values, and their JSON.

pub mod bytes_elements;
pub mod data_type;
pub mod elements;
pub mod json_column;
pub mod json_text;
pub mod missing;
pub mod nested_json;
pub mod python_json;
pub mod stored_values;
pub mod tensor_json;

pub use data_type::DataType;
