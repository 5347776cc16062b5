//! Decodes image files into small pictures, within limits. The process that serves predictions never calls this.

use std::borrow::Cow;
use std::io::{Cursor, Write};
use std::panic::catch_unwind;

use flate2::write::ZlibEncoder;
use flate2::{Compression, Crc};
use parking_lot::Mutex;
use starling_tensors::media::ImageFormat;
use zune_core::bytestream::ZCursor;
use zune_core::colorspace::ColorSpace;
use zune_core::options::DecoderOptions;

const PIXELS_MAX: usize = 50_000_000;
/// The longer side of a thumbnail.
const SIDE_MAX: usize = 256;
/// A pixel of a thumbnail is the mean of at most this many original pixels along each axis.
const SAMPLES_MAX: usize = 4;

/// A decoded image may take hundreds of megabytes.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Width and height.
type Size = (usize, usize);

pub struct Picture {
    /// The size of the original image.
    pub size: Size,
    thumbnail_size: Size,
    /// Red, green and blue, on white where the image is transparent.
    thumbnail: Vec<[u8; 3]>,
}

impl Picture {
    /// Returns `None` if the image has too many pixels, is truncated, or fails its checksum.
    pub fn read(format: ImageFormat, file: &[u8]) -> Option<Self> {
        let _guard = ONE_AT_A_TIME.lock();
        catch_unwind(|| {
            let Decoded { size, values, exif } = decode(format, file)?;
            Some(
                Self::reduced(size, &values)?
                    .apply_orientation(exif.as_deref().and_then(orientation).unwrap_or(1)),
            )
        })
        .ok()?
    }

    /// Applies one of the eight orientations of EXIF, as browsers do.
    fn apply_orientation(self, orientation: u16) -> Self {
        let (width, height) = self.thumbnail_size;
        let is_swapped = (5..=8).contains(&orientation);
        let is_from_right = [2, 3, 7, 8].contains(&orientation);
        let is_from_bottom = [3, 4, 6, 7].contains(&orientation);
        let swapped = |(one, other): Size| if is_swapped { (other, one) } else { (one, other) };
        let thumbnail_size = swapped(self.thumbnail_size);
        let pixel = |index: usize| {
            let (x, y) = swapped((index % thumbnail_size.0, index / thumbnail_size.0));
            let x = if is_from_right { width - 1 - x } else { x };
            let y = if is_from_bottom { height - 1 - y } else { y };
            self.thumbnail[y * width + x]
        };
        Self { size: swapped(self.size), thumbnail_size, thumbnail: (0..width * height).map(pixel).collect() }
    }

    /// `values` has one to four bytes for each pixel.
    fn reduced(size @ (width, height): Size, values: &[u8]) -> Option<Self> {
        let channels = values.len() / (width * height);
        let pixel = |x: usize, y: usize| {
            let (color, alpha) = match *values.get((y * width + x) * channels..)?.get(..channels)? {
                [gray] => ([gray; 3], u8::MAX),
                [gray, alpha] => ([gray; 3], alpha),
                [red, green, blue] => ([red, green, blue], u8::MAX),
                [red, green, blue, alpha] => ([red, green, blue], alpha),
                _ => return None,
            };
            Some(color.map(|value| 255 - (255 - usize::from(value)) * usize::from(alpha) / 255))
        };
        let step = width.max(height).div_ceil(SIDE_MAX);
        let samples =
            |start: usize, end: usize| (start..end.min(start + step)).step_by(step.div_ceil(SAMPLES_MAX));
        let mut thumbnail = Vec::new();
        for top in (0..height).step_by(step) {
            for left in (0..width).step_by(step) {
                let mut sums = [0; 3];
                let mut count = 0;
                for (y, x) in samples(top, height).flat_map(|y| samples(left, width).map(move |x| (y, x))) {
                    sums.iter_mut().zip(pixel(x, y)?).for_each(|(sum, value)| *sum += value);
                    count += 1;
                }
                thumbnail.push(sums.map(|sum| (sum / count) as u8));
            }
        }
        Some(Self { size, thumbnail_size: (width.div_ceil(step), height.div_ceil(step)), thumbnail })
    }

    /// The mean luma (ITU-R BT.601), from 0 for black to 1 for white.
    pub fn brightness(&self) -> f64 {
        let luma = |[red, green, blue]: [u64; 3]| 299 * red + 587 * green + 114 * blue;
        let sum: u64 = self.thumbnail.iter().map(|pixel| luma(pixel.map(u64::from))).sum();
        sum as f64 / (255_000 * self.thumbnail.len()) as f64
    }

    /// Encodes the thumbnail as a PNG file, without any metadata of the original.
    pub fn thumbnail_png(&self) -> std::io::Result<Vec<u8>> {
        let (width, height) = self.thumbnail_size;
        let mut pixels = ZlibEncoder::new(Vec::new(), Compression::fast());
        for row in self.thumbnail.chunks(width) {
            // Each PNG row begins with its filter type, and 0 means none.
            pixels.write_all(&[0])?;
            pixels.write_all(row.as_flattened())?;
        }
        // Eight bits of red, green and blue, not interlaced.
        let header =
            [&(width as u32).to_be_bytes()[..], &(height as u32).to_be_bytes(), &[8, 2, 0, 0, 0]].concat();
        let mut file = b"\x89PNG\r\n\x1a\n".to_vec();
        for (name, data) in [(b"IHDR", header), (b"IDAT", pixels.finish()?), (b"IEND", Vec::new())] {
            let chunk = [&name[..], &data].concat();
            let mut crc = Crc::new();
            crc.update(&chunk);
            file.extend(
                (data.len() as u32).to_be_bytes().iter().chain(&chunk).chain(&crc.sum().to_be_bytes()),
            );
        }
        Ok(file)
    }
}

struct Decoded {
    size: Size,
    values: Vec<u8>,
    exif: Option<Vec<u8>>,
}

/// Reads the size before any pixel. Of an animation, only the first frame is decoded.
fn decode(format: ImageFormat, file: &[u8]) -> Option<Decoded> {
    let allowed = |size: Size| (1..=PIXELS_MAX).contains(&size.0.saturating_mul(size.1)).then_some(size);
    let options = DecoderOptions::default().set_max_width(PIXELS_MAX).set_max_height(PIXELS_MAX);
    match format {
        ImageFormat::Jpeg => {
            let options = options.jpeg_set_out_colorspace(ColorSpace::RGB);
            let mut decoder = zune_jpeg::JpegDecoder::new_with_options(ZCursor::new(file), options);
            // Makes a truncated file an error. Strict mode would also refuse files that other readers take.
            decoder.set_incremental_mode(true);
            decoder.decode_headers().ok()?;
            let size = allowed(decoder.dimensions()?)?;
            Some(Decoded { size, values: decoder.decode().ok()?, exif: decoder.exif().cloned() })
        }
        ImageFormat::Png => {
            let options = options
                .png_set_strip_to_8bit(true)
                .png_set_decode_animated(false)
                .inflate_set_confirm_adler(true);
            let mut decoder = zune_png::PngDecoder::new_with_options(ZCursor::new(file), options);
            decoder.decode_headers().ok()?;
            let size = allowed(decoder.dimensions()?)?;
            Some(Decoded { size, values: decoder.decode_raw().ok()?, exif: decoder.info()?.exif.clone() })
        }
        ImageFormat::Bmp => {
            let file = bitmap_for_decoder(file)?;
            let mut decoder = zune_bmp::BmpDecoder::new_with_options(ZCursor::new(&*file), options);
            decoder.decode_headers().ok()?;
            Some(Decoded {
                size: allowed(decoder.dimensions()?)?,
                values: decoder.decode().ok()?,
                exif: None,
            })
        }
        ImageFormat::Gif => {
            let mut options = gif::DecodeOptions::new();
            options.set_color_output(gif::ColorOutput::RGBA);
            let mut decoder = options.read_info(file).ok()?;
            let frame = decoder.next_frame_info().ok()??;
            let size = allowed((frame.width.into(), frame.height.into()))?;
            let mut values = vec![0; decoder.buffer_size()];
            decoder.read_into_buffer(&mut values).ok().map(|()| Decoded { size, values, exif: None })
        }
        ImageFormat::WebP => {
            let mut decoder = image_webp::WebPDecoder::new(Cursor::new(file)).ok()?;
            let (width, height) = decoder.dimensions();
            let size = allowed((width as usize, height as usize))?;
            let mut values = vec![0; decoder.output_buffer_size()?];
            decoder.read_image(&mut values).ok()?;
            Some(Decoded { size, values, exif: decoder.exif_metadata().ok().flatten() })
        }
    }
}

/// Reads an unsigned integer of `length` bytes at the offset `at`.
fn number_at(bytes: &[u8], at: usize, length: usize, is_little_endian: bool) -> Option<usize> {
    let digits = bytes.get(at..)?.get(..length)?.iter();
    let add = |sum: usize, byte: &u8| sum << 8 | usize::from(*byte);
    Some(if is_little_endian { digits.rev().fold(0, add) } else { digits.fold(0, add) })
}

/// Finds the tag in the first directory of an EXIF block, which has the form of a TIFF file.
fn orientation(exif: &[u8]) -> Option<u16> {
    const TAG: usize = 0x0112;
    const ENTRY_BYTES: usize = 12;
    const SHORT: usize = 3;
    let tiff = exif.strip_prefix(b"Exif\0\0").unwrap_or(exif);
    let number = |at: usize, length: usize| number_at(tiff, at, length, tiff.starts_with(b"II"));
    // A directory begins with its number of entries. An entry has its tag at offset 0, type at 2, and value at 8.
    let directory = number(4, 4)?;
    let mut entries = (0..number(directory, 2)?).map(|entry| directory + 2 + entry * ENTRY_BYTES);
    let entry = entries.find(|entry| number(*entry, 2) == Some(TAG))?;
    number(entry + 8, if number(entry + 2, 2)? == SHORT { 2 } else { 4 })?.try_into().ok()
}

/// Works around two faults of the BMP decoder. Returns `None` if rows are missing, and removes the padding of
/// rows with less than a byte for each pixel.
fn bitmap_for_decoder(file: &[u8]) -> Option<Cow<'_, [u8]>> {
    const OLDEST_HEADER_BYTES: usize = 12;
    const RUN_LENGTH_CODES: [usize; 2] = [1, 2];
    let number = |at: usize, length: usize| number_at(file, at, length, true);
    // Offsets in the file: 10 has the start of the pixels, 14 the header's size, and 30 the compression.
    let (width, height, depth) = match number(14, 4)? {
        OLDEST_HEADER_BYTES => (number(18, 2)?, number(20, 2)?, number(24, 2)?),
        _ if RUN_LENGTH_CODES.contains(&number(30, 4)?) => return Some(file.into()),
        // A negative height means that the top row comes first.
        _ => (number(18, 4)?, (number(22, 4)? as i32).unsigned_abs() as usize, number(28, 2)?),
    };
    let row_bytes = Some((width * depth).div_ceil(8)).filter(|bytes| *bytes > 0)?;
    let (head, rows) = file.split_at_checked(number(10, 4)?)?;
    let padded = row_bytes.next_multiple_of(4);
    // Checks that all rows are present. The last one needs no padding.
    rows.get(..padded.checked_mul(height.checked_sub(1)?)?.checked_add(row_bytes)?)?;
    let unpadded = || rows.chunks(padded).flat_map(|row| row.iter().take(row_bytes));
    Some(if depth < 8 { head.iter().chain(unpadded()).copied().collect() } else { file.into() })
}
