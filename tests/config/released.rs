//! Configurations of earlier releases must stay valid and keep their meaning; tests/fixtures has those of each release.

use std::{fs, io, path::Path};

use outrigger::config::{self, Environment, Style};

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

#[test]
fn configurations_that_shipped_with_earlier_releases_are_valid() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    let mut seen = 0;
    for release in fs::read_dir(fixtures).expect("tests/fixtures is readable") {
        let Ok(files) = fs::read_dir(release.expect("a readable directory entry").path().join("config"))
        else {
            continue;
        };
        for file in files {
            let path = file.expect("a readable directory entry").path();
            let text = fs::read_to_string(&path).expect("text");
            let parsed = config::parse(&path.display().to_string(), &text, &AnyFile);
            assert!(
                parsed.is_ok(),
                "{}",
                parsed.err().map_or(String::new(), |findings| findings.render_text(Style::Plain))
            );
            seen += 1;
        }
    }
    assert!(seen >= 33, "{seen} files");
}
