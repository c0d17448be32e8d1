//! Encrypts and decrypts with each kind of key. The trial `guides backups` does the same with the `age` program.

use age::secrecy::ExposeSecret as _;

use super::*;

fn pair() -> (RecoveryKey, String) {
    let key = NewKey::generate();
    let file = key.expose_file().replace('\n', "\r\n");
    (RecoveryKey::parse(&file).unwrap(), key.recipient())
}

fn post_quantum_pair() -> (RecoveryKey, String) {
    let key = age::pq::Identity::generate();
    (RecoveryKey::parse(key.to_string().expose_secret()).unwrap(), key.to_public().to_string())
}

fn refusal(text: &str) -> Option<RecipientError> {
    text.parse::<Recipient>().err()
}

#[test]
fn each_recipient_opens_a_backup_and_nobody_else() {
    for pair in [pair, post_quantum_pair] {
        let (first_key, first) = pair();
        let (second_key, second) = pair();
        let (stranger, _) = pair();

        let file = Recipients::parse(&[first, second]).unwrap().encrypt(b"keys").unwrap();

        assert!(file.starts_with(ENCRYPTED));
        assert_eq!(first_key.decrypt(&file).unwrap(), b"keys");
        assert_eq!(second_key.decrypt(&file).unwrap(), b"keys");
        assert_eq!(stranger.decrypt(&file), Err(DecryptError::OtherKey));
    }
}

#[test]
fn a_file_that_ends_after_a_whole_chunk_or_has_one_bit_changed_is_refused() {
    const CHUNK: usize = 64 * 1024;
    const TAG: usize = 16;
    let (key, recipient) = pair();
    let file = Recipients::parse(&[recipient]).unwrap().encrypt(&[7; CHUNK + 1]).unwrap();

    assert_eq!(key.decrypt(&file[..file.len() - 1 - TAG]), Err(DecryptError::Damaged));
    for at in [30, 100, file.len() / 2, file.len() - 1] {
        let mut changed = file.clone();
        changed[at] ^= 1;
        assert!(key.decrypt(&changed).is_err(), "{at}");
    }
}

#[test]
fn one_wrong_or_missing_character_in_a_recipient_is_found() {
    for (_, recipient) in [pair(), post_quantum_pair()] {
        for at in [10, 40, recipient.len() - 1] {
            let other = if recipient[at..].starts_with('q') { "p" } else { "q" };
            for replacement in [other, "1", ""] {
                let mut mistyped = recipient.clone();
                mistyped.replace_range(at..=at, replacement);
                assert_eq!(refusal(&mistyped), Some(RecipientError::Mistyped), "{mistyped}");
            }
        }
    }
}

#[test]
fn other_kinds_of_recipient_are_refused_with_their_cause() {
    for (text, cause) in [
        ("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5", RecipientError::Ssh),
        ("age1yubikey1qwerty", RecipientError::Plugin),
        ("age1tag1qwerty", RecipientError::Plugin),
        ("AGE-SECRET-KEY-PQ-1QWERTY", RecipientError::Secret),
        ("recovery.key", RecipientError::Unknown),
        ("age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z", RecipientError::Unusable),
    ] {
        assert_eq!(refusal(text), Some(cause), "{text}");
    }
}

#[test]
fn a_list_needs_a_recipient_and_has_one_kind() {
    assert_eq!(Recipients::parse(&[]).err(), Some(RecipientError::Missing));
    assert_eq!(Recipients::parse(&[pair().1, post_quantum_pair().1]).err(), Some(RecipientError::Mixed));
}

#[test]
fn a_file_without_a_usable_key_is_refused_with_its_cause() {
    let (_, recipient) = pair();
    for (text, cause) in [
        ("", KeyError::Missing),
        ("# only a comment", KeyError::Missing),
        (&recipient, KeyError::Missing),
        ("AGE-SECRET-KEY-1QWERTY", KeyError::Mistyped),
        ("AGE-PLUGIN-YUBIKEY-1QWERTY", KeyError::Unsupported),
        ("-----BEGIN AGE ENCRYPTED FILE-----\nYWdl", KeyError::Encrypted),
    ] {
        assert_eq!(RecoveryKey::parse(text).err(), Some(cause), "{text}");
    }
}
