//! The records of a TLS 1.3 connection after its greeting, sealed and opened with the keys that rustls has agreed on:
//! from where the bytes are, and to where they are read. Its own buffers would copy each byte twice more at both ends.

use std::io::{self, ErrorKind, IoSlice, Read};
use std::net::TcpStream;
use std::ops::Range;

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use kos_types::limits::BLOCK_BYTES;
use rustls::crypto::cipher::{self, Iv, make_tls13_aad};
use rustls::{AlertDescription, ConnectionTrafficSecrets, ContentType, Error};

/// The type of a record, a version that is always the same, and the length of what follows.
pub(crate) const HEADER_BYTES: usize = 5;
/// What is said in one record at most, and how long it may be behind its header then.
pub(crate) const PLAIN_BYTES_MAX: usize = 16 << 10;
pub(crate) const SEALED_BYTES_MAX: usize = PLAIN_BYTES_MAX + 256;
/// At the end of each.
const TAG_BYTES: usize = 16;
/// What is read of the socket at once, and fits a processor's cache.
const READ_BYTES: usize = 256 << 10;
/// Half of the records that AES-GCM may seal with one key; few in tests, so that they see new ones.
const RECORDS_MAX: u64 = if cfg!(test) { 50 } else { 1 << 23 };
/// Says that the records that follow have the next key. With a 1 at its end it asks for the same.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// How an alert begins after which nothing comes.
const FATAL: u8 = 2;

pub(crate) fn broken(e: Error) -> io::Error {
    let is_elsewhere = matches!(
        e,
        Error::AlertReceived(AlertDescription::NoApplicationProtocol) | Error::NoApplicationProtocol
    );
    // Such a node does not lead now, and may at any time.
    if is_elsewhere {
        return io::Error::new(ErrorKind::NotConnected, "that machine is not the leader");
    }
    io::Error::new(ErrorKind::InvalidData, e)
}

/// How long a record is behind its header.
pub(crate) fn len_of([_, _, _, high, low]: [u8; HEADER_BYTES]) -> io::Result<usize> {
    let len = usize::from(u16::from_be_bytes([high, low]));
    if len > SEALED_BYTES_MAX { Err(ErrorKind::InvalidData.into()) } else { Ok(len) }
}

/// A key for one direction, and how many records it has sealed.
struct Key {
    key: LessSafeKey,
    iv: Iv,
    count: u64,
}

impl Key {
    fn new((count, secrets): (u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        let (cipher, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(ErrorKind::Unsupported.into()),
        };
        let key = UnboundKey::new(cipher, key.as_ref()).map_err(io::Error::other)?;
        Ok(Self { key: LessSafeKey::new(key), iv, count })
    }

    /// Of the next record: no two have the same.
    fn nonce(&mut self) -> Nonce {
        let nonce = cipher::Nonce::new(&self.iv, self.count);
        self.count += 1;
        Nonce::assume_unique_for_key(nonce.0)
    }
}

/// Seals what one end says.
pub(crate) struct Sealer {
    key: Key,
    /// Whole records, to be sent.
    pub(crate) sealed: Vec<u8>,
    /// For a record whose bytes are in several places.
    gathered: Vec<u8>,
}

impl Sealer {
    pub(crate) fn new(secrets: (u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        Ok(Self { key: Key::new(secrets)?, sealed: Vec::new(), gathered: Vec::new() })
    }

    /// Whether it is time for a new key.
    pub(crate) const fn is_worn(&self) -> bool {
        self.key.count >= RECORDS_MAX
    }

    /// Go on with the next key, and say so with this one.
    pub(crate) fn renew(&mut self, next: ConnectionTrafficSecrets) -> io::Result<()> {
        self.seal(ContentType::Handshake, &KEY_UPDATE)?;
        self.key = Key::new((0, next))?;
        Ok(())
    }

    /// Say that the other end's certificate counts no more: nothing follows.
    pub(crate) fn refuse(&mut self) -> io::Result<()> {
        self.sealed.clear();
        self.seal(ContentType::Alert, &[FATAL, AlertDescription::CertificateRevoked.into()])
    }

    fn seal(&mut self, typ: ContentType, said: &[u8]) -> io::Result<()> {
        // It begins with its header.
        let aad = make_tls13_aad(said.len() + 1 + TAG_BYTES);
        self.sealed.extend_from_slice(&aad);
        let (nonce, aad) = (self.key.nonce(), Aad::from(aad));
        let done = self.key.key.seal_out_of_place_append(nonce, aad, said, &[typ.into()], &mut self.sealed);
        done.map_err(|_| broken(Error::EncryptError))
    }

    /// Seal one record of the first bytes of `parts`, and go past them; answers how many.
    pub(crate) fn seal_next(&mut self, parts: &mut &mut [IoSlice<'_>]) -> io::Result<usize> {
        let len = match parts.first().and_then(|first| first.get(..PLAIN_BYTES_MAX)) {
            Some(whole) => self.seal(ContentType::ApplicationData, whole).map(|()| whole.len())?,
            None => {
                let mut gathered = std::mem::take(&mut self.gathered);
                gathered.clear();
                for part in parts.iter() {
                    gathered.extend_from_slice(&part[..part.len().min(PLAIN_BYTES_MAX - gathered.len())]);
                }
                self.seal(ContentType::ApplicationData, &gathered)?;
                self.gathered = gathered;
                self.gathered.len()
            }
        };
        IoSlice::advance_slices(parts, len);
        Ok(len)
    }
}

/// What the next record had.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opened {
    /// So many bytes were read; there may be more to take.
    Data(usize),
    /// The records that follow have the next key. The other end may ask for the same.
    KeyUpdate { asks: bool },
    /// The other end says no more.
    End,
}

/// Opens what one end hears.
pub(crate) struct Opener {
    key: Key,
    bytes: Box<[u8]>,
    /// Where in `bytes` a page begins, with room for a record before it: what the socket has goes there, as some
    /// processors copy slowly to elsewhere.
    page: usize,
    /// The records that came, the last of which may not be whole.
    sealed: Range<usize>,
    /// One that was opened and did not fit where it was to be read to, and what of it is still to be taken.
    plain: Box<[u8]>,
    rest: Range<usize>,
}

impl Opener {
    pub(crate) fn new(secrets: (u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        let before = HEADER_BYTES + SEALED_BYTES_MAX;
        let bytes: Box<[u8]> = vec![0; before + BLOCK_BYTES + READ_BYTES].into();
        let page = before + bytes[before..].as_ptr().align_offset(BLOCK_BYTES);
        let plain = vec![0; SEALED_BYTES_MAX].into();
        Ok(Self { key: Key::new(secrets)?, bytes, page, sealed: 0..0, plain, rest: 0..0 })
    }

    /// Go on with the next key.
    pub(crate) fn renew(&mut self, next: ConnectionTrafficSecrets) -> io::Result<()> {
        self.key = Key::new((0, next))?;
        Ok(())
    }

    /// Fill the head of `out` with what was opened; answers how many bytes.
    pub(crate) fn take(&mut self, out: &mut [u8]) -> usize {
        let count = self.rest.len().min(out.len());
        out[..count].copy_from_slice(&self.plain[self.rest.start..self.rest.start + count]);
        self.rest.start += count;
        count
    }

    /// Open the next record, if all of it is there: to `out` where that has room for it. What was opened before has been
    /// taken.
    pub(crate) fn open(&mut self, out: &mut [u8]) -> io::Result<Option<Opened>> {
        let Some((&header, rest)) = self.bytes[self.sealed.clone()].split_first_chunk() else {
            return Ok(None);
        };
        let len = len_of(header)?;
        let Some(record) = rest.get(..len) else { return Ok(None) };
        self.sealed.start += HEADER_BYTES + len;
        let (sealed, tag) = record.split_last_chunk::<TAG_BYTES>().ok_or(ErrorKind::InvalidData)?;
        let fits = sealed.len() <= out.len();
        let plain = if fits { &mut out[..sealed.len()] } else { &mut self.plain[..sealed.len()] };
        let nonce = self.key.nonce();
        let opened =
            self.key.key.open_separate_gather(nonce, Aad::from(make_tls13_aad(len)), sealed, tag, plain);
        opened.map_err(|_| broken(Error::DecryptError))?;
        // Behind what is said is its type, and then there may be zeros.
        let end = plain.iter().rposition(|&byte| byte != 0).ok_or(ErrorKind::InvalidData)?;
        let (said, typ) = (&plain[..end], ContentType::from(plain[end]));
        Ok(Some(match (typ, said) {
            (ContentType::ApplicationData, _) if fits => Opened::Data(end),
            (ContentType::ApplicationData, _) => {
                self.rest = 0..end;
                Opened::Data(0)
            }
            (ContentType::Handshake, [24, 0, 0, 1, asks @ 0..=1]) => Opened::KeyUpdate { asks: *asks == 1 },
            (ContentType::Alert, [_, 0]) => Opened::End,
            (ContentType::Alert, &[_, why]) => {
                return Err(broken(Error::AlertReceived(AlertDescription::from(why))));
            }
            _ => return Err(ErrorKind::InvalidData.into()),
        }))
    }

    /// Read more records; answers how many bytes. All that are whole have been opened.
    pub(crate) fn hear(&mut self, mut socket: &TcpStream) -> io::Result<usize> {
        let begun = self.page - self.sealed.len();
        self.bytes.copy_within(self.sealed.clone(), begun);
        self.sealed = begun..self.page;
        let count = socket.read(&mut self.bytes[self.page..])?;
        self.sealed.end += count;
        Ok(count)
    }
}
