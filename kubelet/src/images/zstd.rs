//! Zstandard decoder for a sequence of frames, some of which may be skippable frames. See [RFC
//! 8878](https://www.rfc-editor.org/rfc/rfc8878#section-3.1), section 3.1.

use std::io::{self, BufRead, ErrorKind, Read};

use ruzstd::decoding::{
    BlockDecodingStrategy, FrameDecoder,
    errors::{FrameDecoderError, ReadFrameHeaderError},
};

/// A reader that decompresses all frames of a source.
pub struct MultiFrameDecoder<R> {
    source: R,
    decoder: FrameDecoder,
    /// Whether the decoder is within a frame.
    is_in_frame: bool,
}

impl<R: BufRead> MultiFrameDecoder<R> {
    pub fn new(source: R) -> Self {
        Self { source, decoder: FrameDecoder::new(), is_in_frame: false }
    }

    /// Advances to the next non-skippable frame. Returns `false` at the end of the source.
    fn next_frame(&mut self) -> io::Result<bool> {
        while !self.source.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.source) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let length = u64::from(length);
                    if io::copy(&mut self.source.by_ref().take(length), &mut io::sink())? < length {
                        return Err(ErrorKind::UnexpectedEof.into());
                    }
                }
                Err(error) => return Err(io::Error::new(ErrorKind::InvalidData, error)),
            }
        }
        Ok(false)
    }
}

impl<R: BufRead> Read for MultiFrameDecoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() && (self.is_in_frame || self.next_frame()?) {
            self.is_in_frame = true;
            while self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let strategy = BlockDecodingStrategy::UptoBlocks(1);
                let decoded = self.decoder.decode_blocks(&mut self.source, strategy);
                decoded.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
            }
            match self.decoder.read(buffer)? {
                0 => self.is_in_frame = false,
                read => return Ok(read),
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    fn read(source: &[u8]) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        MultiFrameDecoder::new(source).read_to_end(&mut content).map(|_| content)
    }

    #[test]
    fn concatenated_frames_are_read_and_skippable_frames_are_ignored() {
        let parts = [b"one ".repeat(100_000), b"two".to_vec()];
        let [first, second] = parts
            .each_ref()
            .map(|part| compress_to_vec(part.as_slice(), CompressionLevel::Fastest));
        let skipped = [&0x184d_2a50_u32.to_le_bytes()[..], &3_u32.to_le_bytes(), b"abc"].concat();
        let stream = [skipped.as_slice(), &first, &skipped, &second, &skipped].concat();
        assert!(read(&stream).is_ok_and(|content| content == parts.concat()));
        for wrong in [&stream[..stream.len() - 1], &stream[..first.len()], b"no frame"] {
            assert!(read(wrong).is_err());
        }
    }
}
