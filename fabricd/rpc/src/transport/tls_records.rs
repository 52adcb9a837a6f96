//! Encrypts and decrypts TLS 1.3 records after the handshake, with the keys that rustls negotiated. This code
//! works directly on the caller's buffers. The record layer of rustls would make two extra copies of each
//! byte on the sender, and two more on the receiver.

use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;

use kos_types::limits::BLOCK_BYTES;
use rustls::crypto::cipher::{self, Iv, make_tls13_aad};
use rustls::{AlertDescription, ConnectionTrafficSecrets, ContentType, Error};

use super::cipher::{Cipher, TAG_BYTES};

/// The size of a record header: the content type, a fixed version and the length of the body.
pub(crate) const HEADER_BYTES: usize = 5;
/// The maximum plaintext length of one TLS record.
pub(crate) const PLAIN_BYTES_MAX: usize = 16 << 10;
pub(crate) const CIPHERTEXT_BYTES_MAX: usize = PLAIN_BYTES_MAX + 256;
/// The maximum size of one socket read, chosen to fit in the CPU cache.
const READ_BYTES: usize = 256 << 10;
/// A caller's buffer must hold several records before ciphertext is received directly into it.
const IN_PLACE_BYTES_MIN: usize = 4 * PLAIN_BYTES_MAX;
/// The number of records after which the sender switches to a new key. It is half the number that AES-GCM can
/// safely encrypt with one key. Tests use a small value to exercise key updates.
const RECORDS_MAX: u64 = if cfg!(test) { 50 } else { 1 << 23 };
/// The TLS KeyUpdate message, which announces that later records use the next key. A final byte of 1 would
/// ask the peer to update its key too.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// The level byte of a fatal TLS alert.
const FATAL: u8 = 2;

pub(crate) fn tls_io_error(e: Error) -> io::Error {
    let is_not_leader = matches!(
        e,
        Error::AlertReceived(AlertDescription::NoApplicationProtocol) | Error::NoApplicationProtocol
    );
    // A node that is not the leader refuses the requested application protocol (ALPN) in the handshake.
    // Report that as a retryable error, because the node may be elected later.
    if is_not_leader {
        return io::Error::new(ErrorKind::NotConnected, "that machine is not the leader");
    }
    io::Error::new(ErrorKind::InvalidData, e)
}

/// Returns the body length from a record header, rejecting oversized records.
pub(crate) fn record_len([_, _, _, high, low]: [u8; HEADER_BYTES]) -> io::Result<usize> {
    let len = usize::from(u16::from_be_bytes([high, low]));
    if len > CIPHERTEXT_BYTES_MAX { Err(ErrorKind::InvalidData.into()) } else { Ok(len) }
}

/// The traffic key for one direction, and the number of records processed with it.
struct TrafficKey {
    cipher: Cipher,
    iv: Iv,
    count: u64,
}

impl TrafficKey {
    fn new((count, secrets): (u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        Cipher::new(secrets).map(|(cipher, iv)| Self { cipher, iv, count })
    }

    /// Returns the unique nonce for the next record.
    fn nonce(&mut self) -> [u8; 12] {
        let nonce = cipher::Nonce::new(&self.iv, self.count);
        self.count += 1;
        nonce.0
    }
}

/// Encrypts outgoing data into TLS records.
pub(crate) struct RecordEncryptor {
    key: TrafficKey,
    /// Encrypted records that are ready to be sent.
    pub(crate) ciphertext: Vec<u8>,
    /// Scratch space for assembling a record's plaintext from several buffers.
    gathered: Vec<u8>,
}

impl RecordEncryptor {
    pub(crate) fn new(secrets: (u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        Ok(Self { key: TrafficKey::new(secrets)?, ciphertext: Vec::new(), gathered: Vec::new() })
    }

    /// Whether the key has encrypted so many records that it must be updated.
    pub(crate) const fn needs_key_update(&self) -> bool {
        self.key.count >= RECORDS_MAX
    }

    /// Queues a KeyUpdate message under the current key, and then switches to the next key.
    pub(crate) fn update_key(&mut self, next: ConnectionTrafficSecrets) -> io::Result<()> {
        self.encrypt(ContentType::Handshake, &KEY_UPDATE)?;
        self.key = TrafficKey::new((0, next))?;
        Ok(())
    }

    /// Discards any unsent records, and queues a fatal TLS alert. The alert tells the peer that its
    /// certificate is revoked.
    pub(crate) fn alert_revoked(&mut self) -> io::Result<()> {
        self.ciphertext.clear();
        self.encrypt(ContentType::Alert, &[FATAL, AlertDescription::CertificateRevoked.into()])
    }

    fn encrypt(&mut self, typ: ContentType, content: &[u8]) -> io::Result<()> {
        // Build the record header. TLS 1.3 uses the same bytes as the cipher's additional authenticated data
        // (AAD).
        let aad = make_tls13_aad(content.len() + 1 + TAG_BYTES);
        self.ciphertext.extend_from_slice(&aad);
        let context = (self.key.nonce(), aad);
        self.key
            .cipher
            .encrypt(context, content, typ.into(), &mut self.ciphertext)
            .ok_or_else(|| tls_io_error(Error::EncryptError))
    }

    /// Encrypts one full record at the start of `data`, which must be longer than that record. Only the record's
    /// header and trailer are queued. Returns the position in the queue at which the encrypted data belongs.
    pub(crate) fn encrypt_in_place(&mut self, data: &mut [u8]) -> io::Result<usize> {
        let header = make_tls13_aad(PLAIN_BYTES_MAX + 1 + TAG_BYTES);
        // The content type is encrypted together with the content, so it briefly replaces the following byte.
        let displaced = std::mem::replace(&mut data[PLAIN_BYTES_MAX], ContentType::ApplicationData.into());
        let context = (self.key.nonce(), header);
        let tag = self
            .key
            .cipher
            .encrypt_in_place(context, &mut data[..=PLAIN_BYTES_MAX])
            .ok_or_else(|| tls_io_error(Error::EncryptError))?;
        self.ciphertext.extend(header);
        let position = self.ciphertext.len();
        self.ciphertext.push(std::mem::replace(&mut data[PLAIN_BYTES_MAX], displaced));
        self.ciphertext.extend(tag);
        Ok(position)
    }

    /// Encrypts and queues all of `data`.
    pub(crate) fn encrypt_all(&mut self, data: &[u8]) -> io::Result<()> {
        data.chunks(PLAIN_BYTES_MAX).try_for_each(|record| self.encrypt(ContentType::ApplicationData, record))
    }

    /// Encrypts up to one record's worth of data from the input buffers, and advances the buffers past that
    /// data. Returns the number of bytes consumed.
    pub(crate) fn encrypt_next(&mut self, parts: &mut &mut [IoSlice<'_>]) -> io::Result<usize> {
        let len = match parts.first().and_then(|first| first.get(..PLAIN_BYTES_MAX)) {
            Some(whole) => self.encrypt(ContentType::ApplicationData, whole).map(|()| whole.len())?,
            None => {
                let mut gathered = std::mem::take(&mut self.gathered);
                gathered.clear();
                for part in parts.iter() {
                    gathered.extend_from_slice(&part[..part.len().min(PLAIN_BYTES_MAX - gathered.len())]);
                }
                self.encrypt(ContentType::ApplicationData, &gathered)?;
                self.gathered = gathered;
                self.gathered.len()
            }
        };
        IoSlice::advance_slices(parts, len);
        Ok(len)
    }
}

/// The result of decrypting one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DecryptedRecord {
    /// Application data. The value is the number of bytes written to the caller's buffer. Data that did not
    /// fit is available from `RecordDecryptor::take`.
    Data(usize),
    /// The peer has switched to its next key. If `update_requested` is set, this side must update its key
    /// too.
    KeyUpdate { update_requested: bool },
    /// The peer sent close_notify, and will send no more data.
    CloseNotify,
}

impl DecryptedRecord {
    /// Interprets a record's plaintext: the content, one byte for the content type, and optional zero padding.
    fn parse(plain: &[u8]) -> io::Result<Self> {
        let end = plain.iter().rposition(|&byte| byte != 0).ok_or(ErrorKind::InvalidData)?;
        match (ContentType::from(plain[end]), &plain[..end]) {
            (ContentType::ApplicationData, _) => Ok(Self::Data(end)),
            (ContentType::Handshake, [24, 0, 0, 1, asks @ 0..=1]) => {
                Ok(Self::KeyUpdate { update_requested: *asks == 1 })
            }
            (ContentType::Alert, [_, 0]) => Ok(Self::CloseNotify),
            (ContentType::Alert, &[_, why]) => {
                Err(tls_io_error(Error::AlertReceived(AlertDescription::from(why))))
            }
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }
}

/// Buffers and decrypts incoming TLS records.
pub(crate) struct RecordDecryptor {
    key: TrafficKey,
    bytes: Box<[u8]>,
    /// The offset in the `bytes` buffer at which each socket read stores its data. The address is
    /// page-aligned, because some CPUs copy slowly to unaligned addresses. The space before this offset can
    /// hold one partial record from the previous read.
    page: usize,
    /// The range of `bytes` that holds records not yet decrypted. The last record may be incomplete.
    ciphertext: Range<usize>,
    /// The plaintext of a record that did not fit in the caller's buffer. `rest` is the part that has not
    /// been read yet.
    plain: Box<[u8]>,
    rest: Range<usize>,
}

impl RecordDecryptor {
    pub(crate) fn new(secrets: (u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        let before = HEADER_BYTES + CIPHERTEXT_BYTES_MAX;
        let bytes: Box<[u8]> = vec![0; before + BLOCK_BYTES + READ_BYTES].into();
        let page = before + bytes[before..].as_ptr().align_offset(BLOCK_BYTES);
        let plain = vec![0; CIPHERTEXT_BYTES_MAX].into();
        Ok(Self { key: TrafficKey::new(secrets)?, bytes, page, ciphertext: 0..0, plain, rest: 0..0 })
    }

    /// Switches to the next key after the peer's KeyUpdate.
    pub(crate) fn update_key(&mut self, next: ConnectionTrafficSecrets) -> io::Result<()> {
        self.key = TrafficKey::new((0, next))?;
        Ok(())
    }

    /// Copies buffered plaintext into `out`, and returns the number of bytes copied.
    pub(crate) fn take(&mut self, out: &mut [u8]) -> usize {
        let count = self.rest.len().min(out.len());
        out[..count].copy_from_slice(&self.plain[self.rest.start..self.rest.start + count]);
        self.rest.start += count;
        count
    }

    /// Decrypts the next record, directly into `out` if it fits. Returns `None` if no complete record has
    /// arrived. The caller must first drain buffered plaintext with `take`.
    pub(crate) fn decrypt_next(&mut self, out: &mut [u8]) -> io::Result<Option<DecryptedRecord>> {
        let Some((&header, rest)) = self.bytes[self.ciphertext.clone()].split_first_chunk() else {
            return Ok(None);
        };
        let len = record_len(header)?;
        let Some(record) = rest.get(..len) else { return Ok(None) };
        self.ciphertext.start += HEADER_BYTES + len;
        let (sealed, tag) = record.split_last_chunk::<TAG_BYTES>().ok_or(ErrorKind::InvalidData)?;
        let fits = sealed.len() <= out.len();
        let plain = if fits { &mut out[..sealed.len()] } else { &mut self.plain[..sealed.len()] };
        let nonce = self.key.nonce();
        self.key
            .cipher
            .decrypt((nonce, make_tls13_aad(len)), sealed, *tag, plain)
            .ok_or_else(|| tls_io_error(Error::DecryptError))?;
        Ok(Some(match DecryptedRecord::parse(plain)? {
            DecryptedRecord::Data(len) if !fits => {
                self.rest = 0..len;
                DecryptedRecord::Data(0)
            }
            record => record,
        }))
    }

    /// Whether decrypted data is waiting to be read.
    pub(crate) fn has_plaintext(&self) -> bool {
        !self.rest.is_empty()
    }

    /// Returns the part of the caller's buffer into which the next ciphertext should be received, for
    /// `decrypt_in_place`. Returns `None` if that would not save a copy; the caller must then use `read_from`.
    pub(crate) fn space_in<'a>(&self, out: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let (is_worthwhile, end) =
            (self.key.cipher.needs_copy() && out.len() >= IN_PLACE_BYTES_MIN, out.len().min(READ_BYTES));
        is_worthwhile.then(|| &mut out[self.ciphertext.len()..end])
    }

    /// Decrypts the bytes that were received into `space_in(out)` to the start of `out`. Returns the length of the
    /// plaintext. Stops at a record that is not data, and returns it too. The remaining ciphertext is buffered.
    pub(crate) fn decrypt_in_place(
        &mut self,
        out: &mut [u8],
        received: usize,
    ) -> io::Result<(usize, Option<DecryptedRecord>)> {
        let out = &mut out[..self.ciphertext.len() + received];
        out[..self.ciphertext.len()].copy_from_slice(&self.bytes[self.ciphertext.clone()]);
        let (mut filled, mut next, mut control) = (0, 0, None);
        while control.is_none()
            && let Some(&header) = out[next..].first_chunk()
        {
            let (start, len) = (next + HEADER_BYTES, record_len(header)?);
            let Some(bytes) = out.get_mut(filled..start + len) else { break };
            let context = (self.key.nonce(), make_tls13_aad(len));
            let plain = self
                .key
                .cipher
                .decrypt_in_place(context, bytes, start - filled)
                .ok_or_else(|| tls_io_error(Error::DecryptError))?;
            match DecryptedRecord::parse(plain)? {
                DecryptedRecord::Data(len) => filled += len,
                other => control = Some(other),
            }
            next = start + len;
        }
        self.ciphertext = 0..out.len() - next;
        self.bytes[self.ciphertext.clone()].copy_from_slice(&out[next..]);
        Ok((filled, control))
    }

    /// Reads more ciphertext with `read`, and returns the number of bytes read. All complete records must
    /// already have been decrypted.
    pub(crate) fn read_from(
        &mut self,
        read: impl FnOnce(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let begun = self.page - self.ciphertext.len();
        self.bytes.copy_within(self.ciphertext.clone(), begun);
        self.ciphertext = begun..self.page;
        let count = read(&mut self.bytes[self.page..])?;
        self.ciphertext.end += count;
        Ok(count)
    }
}
