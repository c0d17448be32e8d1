//! The files of the dashboard, embedded as they are in `web/`. They contain no data.

/// A file for the browser.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct File {
    /// Value of `Content-Type`.
    pub(crate) content_type: &'static str,
    /// Its content.
    pub(crate) text: &'static str,
}

/// The path of the page. Its other files are below it.
pub(crate) const PATH: &str = "/ui";

/// The file at the path of a request.
pub(crate) fn file(path: &str) -> Option<File> {
    let name = match path.strip_prefix(PATH)? {
        "" | "/" => "index.html",
        rest => rest.strip_prefix('/')?,
    };
    let (_, text) = FILES.iter().find(|(known, _)| *known == name)?;
    let content_type = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => return None,
    };
    Some(File { content_type, text })
}

macro_rules! embed {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("web/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "core/api.js",
    "core/dom.js",
    "core/location.js",
    "core/poll.js",
    "core/redraw.js",
    "core/storage.js",
    "core/theme.js",
    "frame.js",
    "index.html",
    "logo.svg",
    "main.js",
    "model/calls.js",
    "model/format.js",
    "model/geometry.js",
    "model/health.js",
    "model/layout.js",
    "model/mesh.js",
    "model/tap.js",
    "model/versions.js",
    "pages/access.js",
    "pages/changes.js",
    "pages/members.js",
    "pages/overview.js",
    "pages/requests.js",
    "pages/routes.js",
    "pages/services.js",
    "pages/topology.js",
    "parts/boxes.js",
    "parts/call_panel.js",
    "parts/causes.js",
    "parts/charts.js",
    "parts/commands.js",
    "parts/explain.js",
    "parts/forms.js",
    "parts/icons.js",
    "parts/labels.js",
    "parts/map.js",
    "parts/rate_limits.js",
    "parts/releases.js",
    "parts/request_list.js",
    "parts/request_panel.js",
    "parts/service_panel.js",
    "parts/states.js",
    "parts/table.js",
    "parts/tokens.js",
    "parts/traffic.js",
    "parts/versions.js",
    "styles/base.css",
    "styles/charts.css",
    "styles/frame.css",
    "styles/parts.css",
];

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    fn assert_served(on_disk: &Path, path: &str) {
        if on_disk.is_file() {
            assert!(file(path).is_some(), "{path} is missing in FILES, or has no content type");
            return;
        }
        for entry in fs::read_dir(on_disk).unwrap().map(Result::unwrap) {
            assert_served(&entry.path(), &format!("{path}/{}", entry.file_name().display()));
        }
    }

    #[test]
    fn every_file_of_the_folder_is_embedded() {
        assert_served(&Path::new(env!("CARGO_MANIFEST_DIR")).join("dashboard/web"), PATH);
    }

    #[test]
    fn other_paths_have_no_file() {
        for path in ["/", "/uimain.js", "/ui/core", "/ui//main.js", "/ui/../lib.rs", "/main.js"] {
            assert_eq!(file(path), None, "{path}");
        }
    }
}
