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

fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("the path is valid UTF-8")
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the file permissions can be set");
}

/// Runs a command that creates a secret, with `--out` and the arguments `extra_args`.
fn create_secret(dir: &Path, verb: &str, out: &Path, extra_args: &[&str]) -> Output {
    let (ca, key) = (dir.join("ca"), dir.join("ca.key"));
    let authority = ["--dir", path_str(&ca), "--key-file", path_str(&key)];
    let args = match verb {
        "keyring" => vec!["keyring", "generate"],
        _ => [&["ca", "token", "create", "web"][..], &authority].concat(),
    };
    run(&[&args[..], &["--out", path_str(out)], extra_args].concat())
}

#[test]
fn a_new_secret_file_is_owner_only_and_overwrites_nothing_by_default() {
    let dir = Directory::new();
    let dir = &dir.0;
    let (ca, key) = (dir.join("ca"), dir.join("ca.key"));
    let init = run(&[
        "ca",
        "init",
        "--trust-domain",
        "t.example",
        "--dir",
        path_str(&ca),
        "--key-file",
        path_str(&key),
    ]);
    assert!(init.status.success(), "{}", output_text(&init));
    for verb in ["keyring", "token"] {
        let out = dir.join(verb);
        let created = create_secret(dir, verb, &out, &[]);
        assert!(created.status.success() && created.stdout.is_empty(), "{}", output_text(&created));
        let secret = fs::read_to_string(&out).expect("the command wrote the secret file");
        assert!(
            secret.trim().len() >= 64
                && secret.ends_with('\n')
                && !output_text(&created).contains(secret.trim())
        );
        assert_eq!(fs::metadata(&out).expect("the secret file exists").mode() & 0o777, 0o600);

        let refused = create_secret(dir, verb, &out, &[]);
        assert_eq!(refused.status.code(), Some(CONFLICT), "{}", output_text(&refused));
        assert!(output_text(&refused).contains("--force"), "{}", output_text(&refused));
        assert_eq!(fs::read_to_string(&out).expect("the secret file is readable"), secret);
        set_mode(&out, 0o644);
        assert!(create_secret(dir, verb, &out, &["--force"]).status.success());
        assert_ne!(fs::read_to_string(&out).expect("the secret file is readable"), secret);
        assert_eq!(fs::metadata(&out).expect("the secret file exists").mode() & 0o777, 0o600);

        // Never writes through a symbolic link, whether its target exists or not, even with `--force`.
        let (elsewhere, link) = (dir.join("elsewhere"), dir.join("link"));
        symlink(&elsewhere, &link).expect("a link");
        for extra_args in [&[][..], &["--force"]] {
            assert!(!create_secret(dir, verb, &link, extra_args).status.success());
            assert!(!elsewhere.exists() && link.is_symlink());
        }
        fs::remove_file(&link).expect("the symlink can be removed");
    }
    // Tokens that could not be written to a file are not valid.
    let list = run(&["ca", "token", "ls", "--dir", path_str(&ca), "--key-file", path_str(&key)]);
    assert_eq!(output_text(&list).lines().count(), 2, "{}", output_text(&list));
    let leftovers = fs::read_dir(dir).expect("the test directory is readable").flatten();
    assert!(!leftovers.map(|entry| entry.file_name()).any(|name| name.to_string_lossy().contains("draft")));
}

/// Returns the text as different editors and shells save it.
fn encodings(text: &str) -> Vec<(&'static str, Vec<u8>)> {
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
    let dir = Directory::new();
    let (server_file, client_file, gossip) =
        (dir.0.join("inside"), dir.0.join("outside"), dir.0.join("gossip"));
    for (encoding, content) in encodings(token) {
        for file in [&server_file, &client_file] {
            fs::write(file, &content).expect("the token file can be written");
            set_mode(file, 0o600);
        }
        let config = json!({ "admin": { "token": format!("${{file:{}}}", path_str(&server_file)) } });
        let sidecar = Sidecar::launch(config);
        let admin = format!("http://{}", sidecar.admin());
        let output = crate::support::eventually("the admin API answers", async || {
            let output = run(&["status", "--admin", &admin, "--token-file", path_str(&client_file)]);
            (output.status.code() != Some(4)).then_some(output)
        })
        .await;
        // 9 reports a problem of the sidecar, such as the missing application, and thus also needs access.
        assert!(matches!(output.status.code(), Some(0 | 9)), "{encoding}: {}", output_text(&output));
    }
    for (encoding, content) in encodings(&key) {
        fs::write(&gossip, content).expect("the gossip key file can be written");
        set_mode(&gossip, 0o600);
        // The connection fails, which shows that the key was read before.
        let output = run(&["keyring", "install", "--file", path_str(&gossip), "--admin", "127.0.0.1:1"]);
        assert_eq!(output.status.code(), Some(4), "{encoding}: {}", output_text(&output));
    }
}

#[test]
fn a_secret_that_others_can_change_is_refused_and_one_that_they_can_read_is_warned_of_once() {
    let dir = Directory::new();
    let dir = &dir.0;
    let (secret, config) = (dir.join("secret"), dir.join("outrigger.yaml"));
    fs::write(&secret, format!("{}\n", "0f".repeat(32))).expect("the secret file can be written");
    let secret_ref = format!("${{file:{}}}", path_str(&secret));
    let document = json!({
        "version": 1,
        "service": { "name": "web", "address": "127.0.0.1:8080" },
        "listeners": { "inbound": { "address": "127.0.0.1:0" } },
        "mtls": { "mode": "disabled" },
        "admin": { "token": secret_ref },
        "mesh": { "join": ["127.0.0.1:7946"], "gossip_key": secret_ref, "data_dir": "none" },
    });
    fs::write(&config, document.to_string()).expect("the config file can be written");
    let readers: [&[&str]; 3] = [
        &["check", path_str(&config)],
        &["keyring", "install", "--admin", "127.0.0.1:1", "--file", path_str(&secret)],
        &["status", "--admin", "127.0.0.1:1", "--token-file", path_str(&secret)],
    ];
    for reader in readers {
        set_mode(&secret, 0o600);
        let baseline = run(reader);
        assert!(!output_text(&baseline).contains("every user"), "{}", output_text(&baseline));
        set_mode(&secret, 0o644);
        let warned = run(reader);
        assert_eq!(warned.status.code(), baseline.status.code(), "{}", output_text(&warned));
        let warning = format!("warning: {} holds a secret that every user can read", path_str(&secret));
        assert_eq!(output_text(&warned).matches(&warning).count(), 1, "{}", output_text(&warned));
        set_mode(&secret, 0o666);
        let refused = run(reader);
        assert!(output_text(&refused).contains("every user can change"), "{}", output_text(&refused));
        assert!(
            !refused.status.success() && refused.status.code() != Some(4),
            "{reader:?}: {}",
            output_text(&refused)
        );
    }
}
