//! Distinguishes text, images and other bytes by their content.

use strum::IntoStaticStr;

use crate::bytes_elements;
use crate::missing::MISSING_TEXT;

/// The number of leading bytes that identify an image format.
pub const SIGNATURE_BYTES: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MediaKind {
    Text,
    Image(ImageFormat),
    Other,
}

/// Raster formats only: SVG is a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ImageFormat {
    Jpeg,
    Png,
    Gif,
    WebP,
    Bmp,
}

impl ImageFormat {
    pub fn new(bytes: &[u8]) -> Option<Self> {
        Some(match bytes {
            [0xff, 0xd8, 0xff, ..] => Self::Jpeg,
            [0x89, b'P', b'N', b'G', ..] => Self::Png,
            [b'G', b'I', b'F', b'8', b'7' | b'9', b'a', ..] => Self::Gif,
            [b'R', b'I', b'F', b'F', _, _, _, _, b'W', b'E', b'B', b'P', ..] => Self::WebP,
            [b'B', b'M', _, _, _, _, 0, 0, 0, 0, ..] => Self::Bmp,
            _ => return None,
        })
    }

    pub fn name(self) -> &'static str {
        self.into()
    }
}

pub fn kind_of(bytes: &[u8]) -> MediaKind {
    // A text may begin like a GIF, and a dark bitmap may be valid UTF-8.
    match (ImageFormat::new(bytes), str::from_utf8(bytes).is_ok()) {
        (Some(format), is_utf8) if !is_utf8 || bytes.contains(&0) => MediaKind::Image(format),
        (_, true) => MediaKind::Text,
        (_, false) => MediaKind::Other,
    }
}

/// The number of elements of a BYTES tensor that are neither texts nor missing.
pub fn binary_elements(raw: &[u8]) -> usize {
    bytes_elements::slices(raw).filter(|it| *it != MISSING_TEXT && kind_of(it) != MediaKind::Text).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_that_begins_like_an_image_is_a_text() {
        for text in ["BMW 320d Touring", "GIF89a is a format", "RIFF or WEBP", "<svg/>", ""] {
            assert_eq!(kind_of(text.as_bytes()), MediaKind::Text);
        }
        assert_eq!(kind_of(b"BM6\x03\0\0\0\0\0\x006"), MediaKind::Image(ImageFormat::Bmp));
        assert_eq!(kind_of(b"%PDF-\xe2\xe3"), MediaKind::Other);
    }

    #[test]
    fn formats_keep_their_names() {
        use ImageFormat::*;
        let formats = [Jpeg, Png, Gif, WebP, Bmp];
        let names = "jpeg png gif webp bmp";
        assert_eq!(formats.map(ImageFormat::name).join(" "), names);
    }
}
