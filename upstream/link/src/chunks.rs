//! Frames a byte stream, so that the reader of a pipe can distinguish a complete stream from one whose writer
//! has died. Each chunk starts with its length, and an empty chunk ends the stream.

use std::io::{self, Read, Write};

/// Writes a framed stream. The stream is complete only after [`Self::finish`].
#[derive(Debug)]
pub struct ChunkWriter<W>(pub W);

impl<W: Write> ChunkWriter<W> {
    pub fn finish(mut self) -> io::Result<()> {
        self.0.write_all(&0_u64.to_le_bytes())?;
        self.0.flush()
    }
}

impl<W: Write> Write for ChunkWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if !data.is_empty() {
            self.0.write_all(&(data.len() as u64).to_le_bytes())?;
            self.0.write_all(data)?;
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Reads a framed stream, and fails if it is incomplete.
#[derive(Debug)]
pub struct ChunkReader<R> {
    /// The input, limited to the rest of the current chunk.
    input: io::Take<R>,
    has_ended: bool,
}

impl<R: Read> ChunkReader<R> {
    pub fn new(input: R) -> Self {
        Self { input: input.take(0), has_ended: false }
    }
}

impl<R: Read> Read for ChunkReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let incomplete = |kind| io::Error::new(kind, "the stream is incomplete");
        if self.input.limit() == 0 && !self.has_ended {
            let mut length = [0; 8];
            self.input.get_mut().read_exact(&mut length).map_err(|error| incomplete(error.kind()))?;
            self.input.set_limit(u64::from_le_bytes(length));
            self.has_ended = self.input.limit() == 0;
        }
        match self.input.read(buffer)? {
            0 if !self.has_ended && !buffer.is_empty() => Err(incomplete(io::ErrorKind::UnexpectedEof)),
            len => Ok(len),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_stream_can_be_read() {
        let mut framed = Vec::new();
        let mut writer = ChunkWriter(&mut framed);
        for data in ["one", "", "two"] {
            assert_eq!(writer.write(data.as_bytes()).expect("write"), data.len());
        }
        writer.finish().expect("finish");
        let read = |len| io::read_to_string(ChunkReader::new(&framed[..len]));
        assert_eq!(read(framed.len()).expect("complete"), "onetwo");
        assert!((0..framed.len()).all(|len| read(len).is_err()));
    }
}
