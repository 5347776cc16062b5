//! Finds the groups of a user in the token of an identity provider. Pure.

use serde_json::{Map, Value};

pub(super) type Claims = Map<String, Value>;

/// This claim names a single subject, which may contain spaces.
const SUBJECT: &str = "sub";
/// OAuth defines these claims as one string of names that are separated by spaces.
const SCOPES: [&str; 2] = ["scope", "scp"];

/// Groups of a claim, which is a list of strings or one string. Some providers send a user's only group as a string,
/// and its name may contain spaces.
pub(super) fn groups<'a>(claims: &'a Claims, claim: &str) -> Vec<&'a str> {
    match find(claims, claim) {
        Some(Value::Array(groups)) => groups.iter().filter_map(Value::as_str).collect(),
        Some(Value::String(scopes)) if SCOPES.contains(&claim) && scopes.contains(' ') => {
            std::iter::once(scopes.as_str()).chain(scopes.split(' ')).collect()
        }
        Some(Value::String(one)) => vec![one],
        _ => Vec::new(),
    }
}

/// The words of a claim that is one string. They may be several groups, or parts of the name of one.
pub(super) fn words<'a>(claims: &'a Claims, claim: &str) -> Vec<&'a str> {
    match find(claims, claim) {
        Some(Value::String(text)) if claim != SUBJECT => text.split(' ').collect(),
        _ => Vec::new(),
    }
}

/// Finds a claim by its name, or by a path such as `realm_access.roles`. Names may contain dots themselves,
/// as in `https://example.com/groups` and `kubernetes.io`, so the longest existing name is used first.
pub(super) fn find<'a>(claims: &'a Claims, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        path.rmatch_indices('.').find_map(|(dot, _)| {
            let inner = claims.get(&path[..dot])?.as_object()?;
            find(inner, &path[dot + 1..])
        })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn groups_are_found_at_the_top_inside_and_under_names_with_dots() {
        let claims = json!({
            "sub": "system:serviceaccount:ml:train",
            "groups": ["ml-team", 7, "staff"],
            "scope": "openid predict",
            "https://example.com/groups": ["web"],
            "realm_access": { "roles": ["of-realm"] },
            "realm_access.roles": ["of-dots"],
            "resource_access": { "starling": { "roles": ["of-client"] }, "my.client": { "roles": ["of-my"] } },
            "kubernetes.io": { "namespace": "ml", "serviceaccount": { "name": "train" } },
        });

        let claims = claims.as_object().unwrap();
        for (claim, expected) in [
            ("sub", &["system:serviceaccount:ml:train"][..]),
            ("groups", &["ml-team", "staff"]),
            ("scope", &["openid predict", "openid", "predict"]),
            ("https://example.com/groups", &["web"]),
            ("realm_access.roles", &["of-dots"]),
            ("resource_access.starling.roles", &["of-client"]),
            ("resource_access.my.client.roles", &["of-my"]),
            ("kubernetes.io.serviceaccount.name", &["train"]),
            ("kubernetes.io.namespace", &["ml"]),
            ("realm_access", &[]),
            ("realm_access.", &[]),
            ("groups.ml-team", &[]),
            ("absent.roles", &[]),
            ("", &[]),
        ] {
            assert_eq!(groups(claims, claim), expected, "{claim}");
        }
    }

    #[test]
    fn a_subject_is_one_name_and_no_list() {
        let claims = json!({ "sub": "eve admin" });
        assert_eq!(groups(claims.as_object().unwrap(), "sub"), ["eve admin"]);
        assert!(words(claims.as_object().unwrap(), "sub").is_empty());
    }
}
