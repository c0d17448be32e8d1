//! The users of this machine as authors of changes.

use std::{
    fs::File,
    io::{BufRead as _, BufReader, Read as _},
    path::Path,
};

/// `user/alice`, or `uid/1000` if the user has no name here. Only root, who can become any user, may name the `sudo_user` for whom
/// it acts. Reads a small file.
pub fn author(uid: u32, sudo_user: Option<&str>) -> String {
    let named = sudo_user.filter(|name| uid == 0 && is_name(name)).map(str::to_owned);
    let name = named.or_else(|| name_in(Path::new(PASSWD_PATH), uid));
    name.map_or_else(|| format!("uid/{uid}"), |name| format!("user/{name}"))
}

/// Whether `name` is short, and one word.
pub fn is_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= MAX_NAME && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The name of a user from passwd(5).
fn name_in(file: &Path, uid: u32) -> Option<String> {
    let lines = BufReader::new(File::open(file).ok()?.take(MAX_PASSWD_BYTES)).lines();
    lines.map_while(Result::ok).find_map(|line| {
        let mut fields = line.split(':');
        let (name, line_uid) = (fields.next()?, fields.nth(1)?);
        (is_name(name) && line_uid.parse() == Ok(uid)).then(|| name.to_owned())
    })
}

const PASSWD_PATH: &str = "/etc/passwd";
/// Most bytes that are read of the file.
const MAX_PASSWD_BYTES: u64 = 1 << 20;
const MAX_NAME: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uid_resolves_to_its_name_in_the_passwd_file() {
        let file = std::env::temp_dir().join(format!("outrigger-users-{}", std::process::id()));
        let text = "root:x:0:0:root:/root:/bin/sh\n\n:x:7::\nodd name:x:8:8:::\nalice:x:1000:1000:,,,:/home/alice:/bin/sh\n";
        std::fs::write(&file, text).unwrap();
        let names = [0, 7, 8, 1000, 1001].map(|uid| name_in(&file, uid));
        std::fs::remove_file(&file).unwrap();
        assert_eq!(names.map(Option::unwrap_or_default), ["root", "", "", "alice", ""]);
        assert_eq!(name_in(&file, 0), None);
    }
}
