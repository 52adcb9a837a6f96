//! Decompresses gzip and zstd streams. The format is detected from a stream's first bytes, because Docker
//! archives do not record how their layers are compressed.

use std::io::{self, BufRead, Read};

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Codec {
    Uncompressed,
    Gzip,
    Zstd,
}

impl Codec {
    /// Identifies a stream's compression without consuming any of it.
    pub(super) fn detect(from: &mut impl BufRead) -> io::Result<Self> {
        let unsupported = match from.fill_buf()? {
            [0x1f, 0x8b, ..] => return Ok(Self::Gzip),
            // A zstd stream starts with either a data frame (first pattern) or a skippable metadata frame
            // (second pattern).
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => return Ok(Self::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => "xz",
            [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..] => "bzip2",
            _ => return Ok(Self::Uncompressed),
        };
        Err(io::Error::other(format!("{unsupported} compression is not supported: use gzip, zstd or none")))
    }
}

/// Returns the decompressed contents of a stream, or the stream itself if it is not compressed.
pub(super) fn decompress<'a>(mut from: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match Codec::detect(&mut from)? {
        Codec::Uncompressed => Box::new(from),
        Codec::Gzip => Box::new(MultiGzDecoder::new(from)),
        Codec::Zstd => Box::new(ZstdReader::new(from)),
    })
}

/// A reader that decodes all frames of a zstd stream. The decompression window is limited to 128 MiB.
///
/// The reader in the `ruzstd` crate is not enough, because it stops after one frame. Layers in the
/// `zstd:chunked` format have one frame per file, and skippable frames for metadata.
pub(super) struct ZstdReader<R> {
    from: R,
    frame: FrameDecoder,
    is_in_frame: bool,
}

fn invalid(why: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("cannot decompress zstd data: {why}"))
}

impl<R: BufRead> ZstdReader<R> {
    pub(super) fn new(from: R) -> Self {
        Self { from, frame: FrameDecoder::new(), is_in_frame: false }
    }

    fn start_frame(&mut self) -> io::Result<()> {
        match self.frame.reset(&mut self.from) {
            Ok(()) => self.is_in_frame = true,
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length, ..
            })) => {
                let length = u64::from(length);
                if io::copy(&mut self.from.by_ref().take(length), &mut io::sink())? < length {
                    return Err(invalid("a frame is truncated"));
                }
            }
            Err(e) => return Err(invalid(e)),
        }
        Ok(())
    }

    fn finish_frame(&mut self) -> io::Result<()> {
        self.is_in_frame = false;
        let stored = self.frame.get_checksum_from_data();
        if stored.is_some() && stored != self.frame.get_calculated_checksum() {
            return Err(invalid("a frame has the wrong checksum"));
        }
        Ok(())
    }
}

impl<R: BufRead> Read for ZstdReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            if !self.is_in_frame {
                if self.from.fill_buf()?.is_empty() {
                    return Ok(0);
                }
                self.start_frame()?;
            } else if self.frame.can_collect() > 0 {
                return self.frame.read(into);
            } else if self.frame.is_finished() {
                self.finish_frame()?;
            } else {
                self.frame
                    .decode_blocks(&mut self.from, BlockDecodingStrategy::UptoBlocks(1))
                    .map_err(invalid)?;
            }
        }
    }
}
