//! Files with secrets: written with access for the owner only, never over existing files, and read in all common text
//! formats.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::Path,
    process::Output,
};

use serde_json::json;

use crate::support::{
    Sidecar,
    sidecar::{Directory, run},
};

const CONFLICT: i32 = 7;

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

fn text(path: &Path) -> &str {
    path.to_str().expect("the path is valid UTF-8")
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the file permissions can be set");
}

/// Runs a command that creates a secret, with `--out` and the arguments `more`.
fn make(place: &Path, verb: &str, out: &Path, more: &[&str]) -> Output {
    let (ca, key) = (place.join("ca"), place.join("ca.key"));
    let authority = ["--dir", text(&ca), "--key-file", text(&key)];
    let made = match verb {
        "keyring" => vec!["keyring", "generate"],
        _ => [&["ca", "token", "create", "web"][..], &authority].concat(),
    };
    run(&[&made[..], &["--out", text(out)], more].concat())
}

#[test]
fn a_new_secret_file_is_owner_only_and_overwrites_nothing_by_default() {
    let place = Directory::new();
    let place = &place.0;
    let (ca, key) = (place.join("ca"), place.join("ca.key"));
    let init =
        run(&["ca", "init", "--trust-domain", "t.example", "--dir", text(&ca), "--key-file", text(&key)]);
    assert!(init.status.success(), "{}", said(&init));
    for verb in ["keyring", "token"] {
        let out = place.join(verb);
        let made = make(place, verb, &out, &[]);
        assert!(made.status.success() && made.stdout.is_empty(), "{}", said(&made));
        let secret = fs::read_to_string(&out).expect("the command wrote the secret file");
        assert!(secret.trim().len() >= 64 && secret.ends_with('\n') && !said(&made).contains(secret.trim()));
        assert_eq!(fs::metadata(&out).expect("the secret file exists").mode() & 0o777, 0o600);

        let refused = make(place, verb, &out, &[]);
        assert_eq!(refused.status.code(), Some(CONFLICT), "{}", said(&refused));
        assert!(said(&refused).contains("--force"), "{}", said(&refused));
        assert_eq!(fs::read_to_string(&out).expect("the secret file is readable"), secret);
        set_mode(&out, 0o644);
        assert!(make(place, verb, &out, &["--force"]).status.success());
        assert_ne!(fs::read_to_string(&out).expect("the secret file is readable"), secret);
        assert_eq!(fs::metadata(&out).expect("the secret file exists").mode() & 0o777, 0o600);

        // Never writes through a symbolic link, whether its target exists or not, even with `--force`.
        let (elsewhere, link) = (place.join("elsewhere"), place.join("link"));
        symlink(&elsewhere, &link).expect("a link");
        for more in [&[][..], &["--force"]] {
            assert!(!make(place, verb, &link, more).status.success());
            assert!(!elsewhere.exists() && link.is_symlink());
        }
        fs::remove_file(&link).expect("the symlink can be removed");
    }
    // Tokens that could not be written to a file are not valid.
    let list = run(&["ca", "token", "ls", "--dir", text(&ca), "--key-file", text(&key)]);
    assert_eq!(said(&list).lines().count(), 2, "{}", said(&list));
    let leftovers = fs::read_dir(place).expect("the test directory is readable").flatten();
    assert!(!leftovers.map(|entry| entry.file_name()).any(|name| name.to_string_lossy().contains("draft")));
}

/// Returns the text as different editors and shells save it.
fn saved(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    vec![
        ("as it is", text.into()),
        ("with a line end", format!("{text}\n").into()),
        ("with a line end of Windows", format!("{text}\r\n").into()),
        ("with a mark", format!("\u{feff}{text}\r\n").into()),
        ("by PowerShell", utf16(&format!("\u{feff}{text}\r\n"))),
    ]
}

#[tokio::test]
async fn a_token_or_key_is_the_same_however_it_was_saved() {
    let (token, key) = ("0123456789abcdef0123456789abcdef", "0f".repeat(32));
    let place = Directory::new();
    let (inside, outside, gossip) = (place.0.join("inside"), place.0.join("outside"), place.0.join("gossip"));
    for (how, content) in saved(token) {
        for file in [&inside, &outside] {
            fs::write(file, &content).expect("the token file can be written");
            set_mode(file, 0o600);
        }
        let config = json!({ "admin": { "token": format!("${{file:{}}}", text(&inside)) } });
        let sidecar = Sidecar::begin(config);
        let admin = format!("http://{}", sidecar.admin());
        let asked = crate::support::eventually("the admin API answers", async || {
            let asked = run(&["status", "--admin", &admin, "--token-file", text(&outside)]);
            (asked.status.code() != Some(4)).then_some(asked)
        })
        .await;
        assert!(
            !said(&asked).contains("denies") && !said(&asked).contains("cannot use"),
            "{how}: {}",
            said(&asked)
        );
    }
    for (how, content) in saved(&key) {
        fs::write(&gossip, content).expect("the gossip key file can be written");
        set_mode(&gossip, 0o600);
        // The connection fails, which shows that the key was read before.
        let asked = run(&["keyring", "install", "--file", text(&gossip), "--admin", "127.0.0.1:1"]);
        assert_eq!(asked.status.code(), Some(4), "{how}: {}", said(&asked));
    }
}

#[test]
fn a_secret_that_others_can_change_is_refused_and_one_that_they_can_read_is_warned_of_once() {
    let place = Directory::new();
    let place = &place.0;
    let (secret, config) = (place.join("secret"), place.join("outrigger.yaml"));
    fs::write(&secret, format!("{}\n", "0f".repeat(32))).expect("the secret file can be written");
    let named = format!("${{file:{}}}", text(&secret));
    let whole = json!({
        "version": 1,
        "service": { "name": "web", "address": "127.0.0.1:8080" },
        "mtls": { "mode": "disabled" },
        "admin": { "token": named },
        "mesh": { "join": ["127.0.0.1:7946"], "gossip_key": named },
    });
    fs::write(&config, whole.to_string()).expect("the config file can be written");
    let readers: [&[&str]; 3] = [
        &["check", text(&config)],
        &["keyring", "install", "--admin", "127.0.0.1:1", "--file", text(&secret)],
        &["status", "--admin", "127.0.0.1:1", "--token-file", text(&secret)],
    ];
    for reader in readers {
        set_mode(&secret, 0o600);
        let content = run(reader);
        assert!(!said(&content).contains("every user"), "{}", said(&content));
        set_mode(&secret, 0o644);
        let warned = run(reader);
        assert_eq!(warned.status.code(), content.status.code(), "{}", said(&warned));
        let warning = format!("warning: {} holds a secret that every user can read", text(&secret));
        assert_eq!(said(&warned).matches(&warning).count(), 1, "{}", said(&warned));
        set_mode(&secret, 0o666);
        let refused = run(reader);
        assert!(said(&refused).contains("every user can change"), "{}", said(&refused));
        assert!(
            !refused.status.success() && refused.status.code() != Some(4),
            "{reader:?}: {}",
            said(&refused)
        );
    }
}
