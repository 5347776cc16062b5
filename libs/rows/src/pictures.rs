//! Decodes image files into small pictures, within limits. The process that serves predictions never calls this.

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
/// A pixel of a thumbnail is the mean of at most this many by this many of the image.
const SAMPLES_MAX: usize = 4;

/// A decoded image may take hundreds of megabytes.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Width and height.
type Size = (usize, usize);

pub(crate) struct Picture {
    /// That of the image.
    pub size: Size,
    thumbnail_size: Size,
    /// Red, green and blue, on white where the image is transparent.
    thumbnail: Vec<[u8; 3]>,
}

impl Picture {
    /// `None` if the file is broken, or has too many pixels.
    pub(crate) fn read(format: ImageFormat, file: &[u8]) -> Option<Self> {
        let _turn = ONE_AT_A_TIME.lock();
        catch_unwind(|| decode(format, file).and_then(|(size, values)| Self::reduced(size, &values))).ok()?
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
                let (mut sums, mut count) = ([0; 3], 0);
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
    pub(crate) fn brightness(&self) -> f64 {
        let luma = |[red, green, blue]: [u64; 3]| 299 * red + 587 * green + 114 * blue;
        let sum: u64 = self.thumbnail.iter().map(|pixel| luma(pixel.map(u64::from))).sum();
        sum as f64 / (255_000 * self.thumbnail.len()) as f64
    }

    /// A new file, which has nothing of the original but pixels.
    pub(crate) fn thumbnail_png(&self) -> std::io::Result<Vec<u8>> {
        let (width, height) = self.thumbnail_size;
        let mut pixels = ZlibEncoder::new(Vec::new(), Compression::fast());
        for row in self.thumbnail.chunks(width) {
            // The row has no filter.
            pixels.write_all(&[0])?;
            pixels.write_all(row.as_flattened())?;
        }
        // Eight bits of red, green and blue, not interlaced.
        let header =
            [&(width as u32).to_be_bytes()[..], &(height as u32).to_be_bytes(), &[8, 2, 0, 0, 0]].concat();
        let mut file = b"\x89PNG\r\n\x1a\n".to_vec();
        for (name, data) in [(b"IHDR", header), (b"IDAT", pixels.finish()?), (b"IEND", Vec::new())] {
            let (chunk, mut crc) = ([&name[..], &data].concat(), Crc::new());
            crc.update(&chunk);
            file.extend(
                (data.len() as u32).to_be_bytes().iter().chain(&chunk).chain(&crc.sum().to_be_bytes()),
            );
        }
        Ok(file)
    }
}

/// Reads the size before any pixel. Of an animation, only the first frame is decoded.
fn decode(format: ImageFormat, file: &[u8]) -> Option<(Size, Vec<u8>)> {
    let allowed = |size: Size| (1..=PIXELS_MAX).contains(&size.0.saturating_mul(size.1)).then_some(size);
    let options = DecoderOptions::default()
        .set_max_width(PIXELS_MAX)
        .set_max_height(PIXELS_MAX)
        .jpeg_set_out_colorspace(ColorSpace::RGB)
        .png_set_strip_to_8bit(true)
        .png_set_decode_animated(false);
    match format {
        ImageFormat::Jpeg => {
            let mut decoder = zune_jpeg::JpegDecoder::new_with_options(ZCursor::new(file), options);
            decoder.decode_headers().ok()?;
            Some((allowed(decoder.dimensions()?)?, decoder.decode().ok()?))
        }
        ImageFormat::Png => {
            let mut decoder = zune_png::PngDecoder::new_with_options(ZCursor::new(file), options);
            decoder.decode_headers().ok()?;
            Some((allowed(decoder.dimensions()?)?, decoder.decode_raw().ok()?))
        }
        ImageFormat::Bmp => {
            let mut decoder = zune_bmp::BmpDecoder::new_with_options(ZCursor::new(file), options);
            decoder.decode_headers().ok()?;
            Some((allowed(decoder.dimensions()?)?, decoder.decode().ok()?))
        }
        ImageFormat::Gif => {
            let mut options = gif::DecodeOptions::new();
            options.set_color_output(gif::ColorOutput::RGBA);
            let mut decoder = options.read_info(file).ok()?;
            let frame = decoder.next_frame_info().ok()??;
            let size = allowed((frame.width.into(), frame.height.into()))?;
            let mut values = vec![0; decoder.buffer_size()];
            decoder.read_into_buffer(&mut values).ok().map(|()| (size, values))
        }
        ImageFormat::WebP => {
            let mut decoder = image_webp::WebPDecoder::new(Cursor::new(file)).ok()?;
            let (width, height) = decoder.dimensions();
            let size = allowed((width as usize, height as usize))?;
            let mut values = vec![0; decoder.output_buffer_size()?];
            decoder.read_image(&mut values).ok().map(|()| (size, values))
        }
    }
}
