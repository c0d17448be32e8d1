//! Renames a field that names a caller in the frames of an HTTP/2 client. It needs no table of HPACK: a name gets there only after it
//! was written out. Whatever else is wrong with the frames is left to the server. Pure.

use super::name::{Name, Rename};

/// RFC 9113 §4.1, §4.2 and §6.
const HEAD_LEN: usize = 9;
const INITIAL_MAX_FRAME_SIZE: usize = 16 * 1024;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The Huffman code of RFC 7541, appendix B, is canonical. So the number of codes of each length, from one bit on, determines it.
const CODES: [u8; 30] =
    [0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];
/// The symbols in the order of their codes, up to the last letter.
const SYMBOLS: &[u8] = b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz&*,;XZ";

/// Reads what follows a preface.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Frames {
    head: [u8; HEAD_LEN],
    /// Bytes of the frame so far, with its head.
    position: usize,
    padding: usize,
    field: Field,
    /// Whether a server may go on after the first frame; `None` before its head is complete.
    is_plausible: Option<bool>,
    /// Whether the bytes are known to be frames, and no data of a user.
    is_certain: bool,
}

/// Position in a field block (RFC 7541 §6).
#[derive(Clone, Copy, Debug, Default)]
enum Field {
    #[default]
    Start,
    /// In an integer that does not fit its prefix: its meaning, its value so far, and the place of the next seven bits.
    Integer(Meaning, u64, u32),
    BeforeName,
    /// With the number of bytes that are left.
    Name(u64, Option<Huffman>, Name),
    BeforeValue,
    Value(u64),
}

/// What an integer stands for.
#[derive(Clone, Copy, Debug)]
enum Meaning {
    /// A whole field, or the size of the table.
    Complete,
    NameIndex,
    NameLength(Option<Huffman>),
    ValueLength,
}

/// Position in a code: its bits so far, the number of shorter codes, and its distance from the last of those.
#[derive(Clone, Copy, Debug, Default)]
struct Huffman {
    bits: usize,
    shorter: usize,
    distance: usize,
}

impl Frames {
    /// For a preface at the start of a connection or directly after a 101, which is no accident.
    pub(super) fn certain() -> Self {
        Self { is_plausible: Some(true), is_certain: true, ..Self::default() }
    }

    /// False if every server would have closed the connection, so that the preface was only a part of other data.
    pub(super) fn is_plausible(&self) -> bool {
        self.is_plausible != Some(false)
    }

    /// Reports each change with its position in `all`. `None` if there is such a field that it cannot rename; it must not be called
    /// again then.
    pub(super) fn read(&mut self, all: &[u8], rename: &mut impl FnMut(usize, Rename)) -> Option<()> {
        let mut bytes = all;
        while let (true, &[byte, ..]) = (self.is_plausible(), bytes) {
            let mut first = byte;
            let count = if self.position < HEAD_LEN {
                self.read_head(byte)
            } else {
                self.read_payload(&mut first, bytes.len())?
            };
            if first != byte {
                self.is_certain.then(|| rename(all.len() - bytes.len(), Rename::Replace(first)))?;
            }
            (self.position, bytes) = (self.position + count, &bytes[count..]);
            if self.position == HEAD_LEN + self.length() {
                (self.position, self.padding) = (0, 0);
            }
        }
        Some(())
    }

    fn length(&self) -> usize {
        self.head[..3].iter().fold(0, |length, byte| length << 8 | usize::from(*byte))
    }

    fn read_head(&mut self, byte: u8) -> usize {
        self.head[self.position] = byte;
        if self.position == HEAD_LEN - 1 {
            let kind = self.head[3];
            // It must be SETTINGS, but not every server insists.
            let may_be_first = kind == SETTINGS || (kind != DATA && self.length() <= INITIAL_MAX_FRAME_SIZE);
            self.is_plausible.get_or_insert(may_be_first);
            if matches!(kind, HEADERS | PUSH_PROMISE) {
                self.field = Field::Start;
            }
        }
        1
    }

    /// Returns how many of the `available` bytes it has read. Treats the `first` of them as [`Field::after`] does.
    fn read_payload(&mut self, first: &mut u8, available: usize) -> Option<usize> {
        let (offset, flags) = (self.position - HEAD_LEN, self.head[4]);
        let left = self.length() - offset;
        let (is_padded, before_fields) = match self.head[3] {
            HEADERS => (flags & PADDED != 0, if flags & PRIORITY == 0 { 0 } else { 5 }),
            PUSH_PROMISE => (flags & PADDED != 0, 4),
            CONTINUATION => (false, 0),
            _ => return Some(left.min(available)),
        };
        if is_padded && offset == 0 {
            self.padding = (*first).into();
        } else if offset >= before_fields + usize::from(is_padded) && left > self.padding {
            self.field = self.field.after(first)?;
        }
        Some(1)
    }
}

impl Field {
    /// Changes `next` if it ends a name of a caller. `None` if that is not possible.
    fn after(self, next: &mut u8) -> Option<Self> {
        let byte = *next;
        Some(match self {
            Self::Start => match byte {
                0x80.. => Meaning::Complete.begin(byte & 0x7f, 0x7f),
                0x40.. => Meaning::NameIndex.begin(byte & 0x3f, 0x3f),
                0x20.. => Meaning::Complete.begin(byte & 0x1f, 0x1f),
                _ => Meaning::NameIndex.begin(byte & 0x0f, 0x0f),
            },
            Self::Integer(meaning, value, place) => {
                let value = value.saturating_add(u64::from(byte & 0x7f) << place);
                // No block is that long, and further bits must not overflow.
                if byte < 0x80 {
                    meaning.end(value)
                } else {
                    Self::Integer(meaning, value, (place + 7).min(56))
                }
            }
            Self::BeforeName => {
                Meaning::NameLength((byte >= 0x80).then(Huffman::default)).begin(byte & 0x7f, 0x7f)
            }
            Self::Name(left, mut code, mut name) => {
                // In the Huffman code, `e` and `c` differ only in their last bit, as do `t` and `s`. Plain names get the same letters.
                let renamed = if let Some(code) = &mut code {
                    code.decode(byte, &mut name).map(|last_bit| byte ^ last_bit)
                } else {
                    name.push(byte);
                    Some(if byte.eq_ignore_ascii_case(&b'e') { b'c' } else { b's' })
                };
                match left {
                    1 if name.names_caller() => {
                        *next = renamed?;
                        Self::BeforeValue
                    }
                    1 => Self::BeforeValue,
                    _ => Self::Name(left - 1, code, name),
                }
            }
            Self::BeforeValue => Meaning::ValueLength.begin(byte & 0x7f, 0x7f),
            Self::Value(left) => Meaning::ValueLength.end(left - 1),
        })
    }
}

impl Meaning {
    /// RFC 7541 §5.1.
    fn begin(self, prefix: u8, full: u8) -> Field {
        if prefix == full { Field::Integer(self, prefix.into(), 0) } else { self.end(prefix.into()) }
    }

    fn end(self, value: u64) -> Field {
        match (self, value) {
            (Self::Complete, _) | (Self::ValueLength, 0) => Field::Start,
            (Self::NameIndex, 0) => Field::BeforeName,
            (Self::NameIndex, _) | (Self::NameLength(_), 0) => Field::BeforeValue,
            (Self::NameLength(code), _) => Field::Name(value, code, Name::default()),
            (Self::ValueLength, _) => Field::Value(value),
        }
    }
}

impl Huffman {
    /// The code is complete, so each sequence of 30 bits ends one. Returns the last bit of `byte` that ends one, as a mask.
    fn decode(&mut self, byte: u8, name: &mut Name) -> Option<u8> {
        let mut last_bit = None;
        for place in (0..8).rev() {
            let count = usize::from(CODES[self.bits]);
            let distance = self.distance * 2 + usize::from(byte >> place & 1);
            *self = match distance.checked_sub(count) {
                Some(distance) => Self { bits: self.bits + 1, shorter: self.shorter + count, distance },
                None => {
                    name.push(SYMBOLS.get(self.shorter + distance).copied().unwrap_or(b'-'));
                    last_bit = Some(1 << place);
                    Self::default()
                }
            };
        }
        last_bit
    }
}
