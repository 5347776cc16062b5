//! The style sheet, script and logo of the web UI. Their names contain a hash, so browsers keep them forever.

use std::sync::LazyLock;

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use sha2::{Digest, Sha256};

use super::view::PageContext;

pub(super) const LOGO: &str = include_str!("../assets/starling.svg");
const HASH_CHARACTERS: usize = 12;

/// Name, media type and content of each file.
const FILES: [(&str, &str, &str); 3] = [
    ("page.css", "text/css; charset=utf-8", include_str!("../assets/page.css")),
    ("page.js", "text/javascript; charset=utf-8", include_str!("../assets/page.js")),
    ("starling.svg", "image/svg+xml", LOGO),
];

/// Names with their hashes, such as `0a1b2c3d4e5f.page.css`.
static HASHED: LazyLock<[String; 3]> = LazyLock::new(|| {
    FILES.map(|(name, _, content)| {
        format!("{}.{name}", &hex::encode(Sha256::digest(content))[..HASH_CHARACTERS])
    })
});

pub(super) fn address(view: &PageContext, file: &str) -> String {
    let hashed = HASHED.iter().find(|hashed| hashed[HASH_CHARACTERS + 1..] == *file);
    view.link(&["assets", hashed.map_or(file, String::as_str)])
}

pub(super) async fn file(Path(name): Path<String>) -> Response {
    let Some((_, (_, kind, content))) = HASHED.iter().zip(FILES).find(|(hashed, _)| **hashed == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let for_ever = "public, max-age=31536000, immutable";
    ([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, for_ever)], content).into_response()
}
