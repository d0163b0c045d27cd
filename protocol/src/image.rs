//! Images in prompts. They travel as their original files, named by hash, and tokens refer to them by [`ImageSpan`]s.
//!
//! Only a file's header and its end are read here. Pixels are decoded in the engines' own processes.

use crate::ids::Hash;
use imagesize::ImageType;
use memchr::memmem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Longest file of an image.
pub const IMAGE_LEN_BYTES_MAX: usize = 16 << 20;
/// Most pixels of an image: those of an 8K screen, 128 MiB when decoded.
pub const PIXELS_MAX: usize = 1 << 25;
/// Most images in a prompt.
pub const PROMPT_IMAGES_MAX: usize = 128;
/// Most bytes of the distinct images of an episode.
pub const EPISODE_IMAGES_LEN_BYTES_MAX: u64 = 256 << 20;

/// The name of an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub struct ImageId {
    /// blake3 of its file.
    pub hash: Hash,
    /// The file's length, by which limits are checked before it is fetched.
    pub len_bytes: u32,
}

/// The tokens into which the model's processor expands the placeholder of an image. Images of one size have equal tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct ImageSpan {
    /// Index of the first token.
    pub offset: u32,
    /// Number of tokens.
    pub len: u32,
    /// The image.
    pub image: ImageId,
}

impl ImageSpan {
    /// The span of `image` at these indexes.
    #[must_use]
    pub fn new(tokens: Range<usize>, image: ImageId) -> Self {
        let narrow = |n| u32::try_from(n).unwrap_or(u32::MAX);
        Self { offset: narrow(tokens.start), len: narrow(tokens.len()), image }
    }

    /// The indexes of its tokens.
    #[must_use]
    pub fn tokens(&self) -> Range<usize> {
        self.offset as usize..self.offset as usize + self.len as usize
    }
}

/// Those of ascending `spans` that begin among the first `len` tokens.
#[must_use]
pub fn spans_before(spans: &[ImageSpan], len: usize) -> &[ImageSpan] {
    &spans[..spans.partition_point(|span| span.tokens().start < len)]
}

/// Checks a peer's spans for a sequence of `len` tokens.
///
/// # Errors
/// What was expected, and the number that came.
pub fn check_spans(spans: &[ImageSpan], len: usize) -> Result<(), (&'static str, usize)> {
    if spans.len() > PROMPT_IMAGES_MAX {
        return Err(("at most 128 images", spans.len()));
    }
    let mut end = 0;
    for tokens in spans.iter().map(ImageSpan::tokens) {
        if tokens.start < end || tokens.is_empty() || tokens.end > len {
            return Err(("ascending spans inside the tokens", tokens.start));
        }
        end = tokens.end;
    }
    Ok(())
}

/// The bytes of these images together.
pub fn total_len_bytes<'a>(images: impl IntoIterator<Item = &'a ImageId>) -> u64 {
    images.into_iter().map(|image| u64::from(image.len_bytes)).sum()
}

/// Images by their names.
pub type Images = BTreeMap<ImageId, Arc<Image>>;

/// A whole PNG, JPEG or WebP file within the limits.
#[derive(PartialEq, Eq)]
pub struct Image {
    id: ImageId,
    media_type: &'static str,
    size: [usize; 2],
    bytes: Vec<u8>,
}

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Image({}, {:?})", self.id.hash.short(), self.size)
    }
}

/// Why a file is not taken as an image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// It has so many bytes.
    #[error("expected an image of at most {} MiB, got {} bytes", IMAGE_LEN_BYTES_MAX >> 20, .0)]
    TooLong(usize),
    /// It has another format.
    #[error("expected a PNG, JPEG or WebP file, got another format")]
    Format,
    /// It ends after so many bytes.
    #[error("expected a whole image, got a file that is cut off after {0} bytes")]
    Cut(usize),
    /// The chunk of a PNG file that begins at this byte.
    #[error("expected an undamaged image, got a PNG file with a wrong checksum in the chunk at byte {0}")]
    Checksum(usize),
    /// Its width and height.
    #[error("expected an image of 1 to {PIXELS_MAX} pixels, got {0} × {1}")]
    Size(usize, usize),
}

impl Image {
    /// Checks a file.
    ///
    /// # Errors
    /// [`ImageError`].
    pub fn new(bytes: Vec<u8>) -> Result<Self, ImageError> {
        let len = bytes.len();
        let len_bytes =
            u32::try_from(len).ok().filter(|_| len <= IMAGE_LEN_BYTES_MAX).ok_or(ImageError::TooLong(len))?;
        let (media_type, is_whole) = match imagesize::image_type(&bytes) {
            Ok(ImageType::Png) => ("image/png", is_whole_png(&bytes)?),
            Ok(ImageType::Jpeg) => {
                ("image/jpeg", jpeg_scans(&bytes).and_then(|it| memmem::rfind(it, b"\xff\xd9")).is_some())
            }
            Ok(ImageType::Webp) => {
                let declared = bytes.get(4..).and_then(<[u8]>::first_chunk).map(|it| u32::from_le_bytes(*it));
                ("image/webp", declared.is_some_and(|declared| declared as usize + 8 <= len))
            }
            _ => return Err(ImageError::Format),
        };
        let size = imagesize::blob_size(&bytes).ok().filter(|_| is_whole).ok_or(ImageError::Cut(len))?;
        if !(1..=PIXELS_MAX).contains(&size.width.saturating_mul(size.height)) {
            return Err(ImageError::Size(size.width, size.height));
        }
        Ok(Self {
            id: ImageId { hash: Hash::of(&bytes), len_bytes },
            media_type,
            size: [size.width, size.height],
            bytes,
        })
    }

    /// Its name.
    #[must_use]
    pub fn id(&self) -> ImageId {
        self.id
    }

    /// The type that its content has, whatever its sender has called it.
    #[must_use]
    pub fn media_type(&self) -> &'static str {
        self.media_type
    }

    /// The file.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Its width and height; `None` if it may have an EXIF or XMP orientation, by which decoders turn it.
    #[must_use]
    pub fn upright_size(&self) -> Option<[usize; 2]> {
        let marks = ["Exif", "EXIF", "eXIf", "exif", "tiff:Orientation", "com.adobe.xmp"];
        marks.iter().all(|mark| memmem::find(&self.bytes, mark.as_bytes()).is_none()).then_some(self.size)
    }
}

const PNG_SIGNATURE: &[u8] = b"\x89PNG\r\n\x1a\n";

/// Whether a PNG file has all chunks up to its last one. vLLM would take damaged pixel data, and leave the rest of the
/// image black, so the checksums of critical chunks are checked here.
fn is_whole_png(file: &[u8]) -> Result<bool, ImageError> {
    let mut rest = file.get(PNG_SIGNATURE.len()..).unwrap_or_default();
    while let Some((len, after)) = rest.split_first_chunk()
        && let Some((chunk, after)) = after.split_at_checked((u32::from_be_bytes(*len) as usize).saturating_add(4))
        && let Some((checksum, after)) = after.split_first_chunk()
    {
        if chunk[0].is_ascii_uppercase() && crc32fast::hash(chunk) != u32::from_be_bytes(*checksum) {
            return Err(ImageError::Checksum(file.len() - rest.len()));
        }
        if chunk.starts_with(b"IEND") {
            return Ok(true);
        }
        rest = after;
    }
    Ok(false)
}

/// A JPEG file from its first scan on. The segments before it may hold a thumbnail, with an end of its own.
fn jpeg_scans(file: &[u8]) -> Option<&[u8]> {
    let mut rest = file.get(2..)?;
    loop {
        rest = match *rest {
            [0xff, 0xda, ..] => return Some(rest),
            [0xff, 0xc0..=0xfe, high, low, ..] => rest.get(2 + usize::from(u16::from_be_bytes([high, low]))..)?,
            _ => rest.get(1..)?,
        };
    }
}

/// The header and the end of a PNG file around `content`, for tests and simulations, which decode no pixels.
#[doc(hidden)]
#[must_use]
pub fn png_frame(width: u32, height: u32, content: &[u8]) -> Vec<u8> {
    let chunk = |kind: &[u8], data: &[u8]| {
        let (len, body) = (u32::try_from(data.len()).unwrap_or(u32::MAX), [kind, data].concat());
        [&len.to_be_bytes()[..], &body, &crc32fast::hash(&body).to_be_bytes()].concat()
    };
    let size = [width, height].map(u32::to_be_bytes).concat();
    [PNG_SIGNATURE, &chunk(b"IHDR", &size), &chunk(b"IDAT", content), &chunk(b"IEND", b"")].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_files_are_taken_and_no_cut_or_changed_one_panics() {
        let thumbnail = b"\xff\xe2\0\x06\xff\xda\xff\xd9";
        let jpeg = [&b"\xff\xd8"[..], thumbnail, b"\xff\xc0\0\x07\x08\0\x02\0\x03\xff\xda\0\x02data\xff\xd9"].concat();
        let webp = b"RIFF\x16\0\0\0WEBPVP8X\x0a\0\0\0\0\0\0\0\x02\0\0\x01\0\0".to_vec();
        for (file, media_type) in [(png_frame(3, 2, b"data"), "image/png"), (jpeg, "image/jpeg"), (webp, "image/webp")]
        {
            let image = Image::new(file.clone()).unwrap();
            assert_eq!((image.media_type(), image.upright_size()), (media_type, Some([3, 2])));
            for at in 0..file.len() {
                assert!(Image::new(file[..at].to_vec()).is_err(), "{media_type} cut at {at}");
                (0..=255).for_each(|byte| drop(Image::new([&file[..at], &[byte], &file[at + 1..]].concat())));
            }
        }
        assert_eq!(Image::new(png_frame(3, 2, b"eXIf")).unwrap().upright_size(), None);
        assert!(Image::new(png_frame(7680, 4320, b"")).is_ok());
        assert_eq!(Image::new(png_frame(8192, 4097, b"")), Err(ImageError::Size(8192, 4097)));
        assert_eq!(Image::new(b"<svg onload='alert(1)'></svg>".to_vec()), Err(ImageError::Format));
    }

    #[test]
    fn a_png_file_with_changed_or_missing_pixel_data_is_refused() {
        let file = png_frame(3, 2, &[0; 40]);
        assert!(Image::new([&file[..], b"a trailer"].concat()).is_ok());
        assert_eq!(Image::new([&file[..40], &[1], &file[41..]].concat()), Err(ImageError::Checksum(28)));
        assert_eq!(Image::new([&file[..40], &file[70..]].concat()), Err(ImageError::Cut(62)));
    }
}
