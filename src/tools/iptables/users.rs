//! Users of this machine, by name or ID.

use std::{fmt, fs, process::Command, str::FromStr};

use serde::{Deserialize, Serialize};

const PASSWD_PATH: &str = "/etc/passwd";

/// User ID; the name is looked up for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct User(pub(super) u32);

impl FromStr for User {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if let Ok(uid) = text.parse::<u32>() {
            // Reserved for "no user"; no process has this ID.
            return if uid == u32::MAX { Err(format!("`{text}` is not a user ID")) } else { Ok(Self(uid)) };
        }
        let listed = fs::read_to_string(PASSWD_PATH).ok().and_then(|users| uid_of(&users, text));
        listed
            .or_else(|| lookup_uid(text))
            .map(Self)
            .ok_or_else(|| format!("unknown user `{text}`; create the user first, or use a numeric ID"))
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match fs::read_to_string(PASSWD_PATH).ok().and_then(|users| name_of(&users, self.0)) {
            Some(name) => write!(f, "{} ({name})", self.0),
            None => write!(f, "{}", self.0),
        }
    }
}

/// Returns the names and IDs in a passwd(5) file.
fn entries(users: &str) -> impl Iterator<Item = (&str, u32)> {
    users.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let (name, uid) = (fields.next()?, fields.nth(1)?);
        (!name.is_empty()).then_some((name, uid.parse().ok()?))
    })
}

fn uid_of(users: &str, name: &str) -> Option<u32> {
    entries(users).find(|entry| entry.0 == name).map(|entry| entry.1)
}

fn name_of(users: &str, uid: u32) -> Option<String> {
    entries(users).find(|entry| entry.1 == uid).map(|entry| entry.0.to_owned())
}

/// Looks up a user with `id`: users of a directory service or of systemd are not in /etc/passwd.
fn lookup_uid(name: &str) -> Option<u32> {
    let output = Command::new("id").args(["-u", "--", name]).output().ok()?;
    if !output.status.success() || name.is_empty() {
        return None;
    }
    String::from_utf8(output.stdout).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_known_by_name_and_number() {
        let users = "root:x:0:0:root:/root:/bin/sh\n\n:x:7::\nproxy:x:13:13::/bin:/sbin/nologin\n";
        assert_eq!(
            (uid_of(users, "proxy"), uid_of(users, "prox"), uid_of(users, "")),
            (Some(13), None, None)
        );
        assert_eq!((name_of(users, 13).as_deref(), name_of(users, 7)), (Some("proxy"), None));
        assert_eq!("4242".parse(), Ok(User(4242)));
        assert_eq!("root".parse(), Ok(User(0)));
    }

    #[test]
    fn an_unknown_user_is_named_in_the_error() {
        let error = "no-such-user".parse::<User>().unwrap_err();
        assert!(error.starts_with("unknown user `no-such-user`"), "{error}");
        assert!("4294967295".parse::<User>().is_err() && "".parse::<User>().is_err());
    }
}
