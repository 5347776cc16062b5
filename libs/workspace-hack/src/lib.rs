//! Has no code. Its `Cargo.toml` gives each dependency one set of features; see `tools/unify_features.py`.
