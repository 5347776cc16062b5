//! Parses the pattern of a Redis key, such as `customer:{customer_id}`.

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyTemplate {
    /// The request fields in braces, in order.
    pub fields: Vec<String>,
    /// The text before each field, and the text after the last one.
    pub literals: Vec<String>,
}

impl KeyTemplate {
    /// Returns `None` unless the text has at least one field, and every brace belongs to a field.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('{');
        let mut fields = Vec::new();
        let mut literals = vec![parts.next()?.to_owned()];
        for part in parts {
            let (field, literal) = part.split_once('}').filter(|(field, _)| !field.is_empty())?;
            fields.push(field.to_owned());
            literals.push(literal.to_owned());
        }
        let is_valid = !fields.is_empty() && !literals.iter().any(|literal| literal.contains('}'));
        is_valid.then_some(Self { fields, literals })
    }

    /// `id` has one value for each field.
    pub fn key(&self, id: &[String]) -> String {
        let values = id.iter().map(String::as_str).chain([""]);
        self.literals.iter().zip(values).flat_map(|(literal, value)| [literal.as_str(), value]).collect()
    }
}
