//! Configurations of earlier releases keep their meaning, or get an error that shows the new form; tests/fixtures has those
//! of each release.

use std::{fs, io, path::Path};

use outrigger::config::{self, Environment, Style};

/// The files that it shipped say which ports they open.
const LAST_RELEASE: &str = "9e13553e";

/// File access that returns the same 64 digits for every path.
struct AnyFile;

impl Environment for AnyFile {
    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn file(&self, _: &Path) -> io::Result<String> {
        Ok("0123456789abcdef".repeat(4))
    }
}

/// The reference files have an issuer without audiences, and a deny rule for a port that is not captured.
const ABOUT_ACCESS: [&str; 2] = ["OR246", "OR247"];

#[test]
fn configurations_of_earlier_releases_are_valid_unless_they_open_something_without_saying_so() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    let mut seen = 0;
    for release in fs::read_dir(&fixtures).expect("tests/fixtures is readable") {
        let Ok(files) = fs::read_dir(release.expect("a readable directory entry").path().join("config"))
        else {
            continue;
        };
        for file in files {
            let path = file.expect("a readable directory entry").path();
            let text = fs::read_to_string(&path).expect("text");
            if let Err(findings) = config::parse(&path.display().to_string(), &text, &AnyFile) {
                let text = findings.render_text(Style::Plain);
                let is_last_release = path.starts_with(fixtures.join(LAST_RELEASE));
                for code in findings.items().iter().map(|item| item.code.id()) {
                    let is_about_exposure = ["OR220", "OR221"].contains(&code);
                    assert!(
                        ABOUT_ACCESS.contains(&code) || (is_about_exposure && !is_last_release),
                        "{text}"
                    );
                }
            }
            seen += 1;
        }
    }
    assert!(seen >= 33, "{seen} files");
}
