//! `outrigger check`: validates a configuration, and prints its effective values.

use std::{
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
};

use crate::change::apply::SharedFiles;
use crate::check_shared::SharedFindings;
use crate::check_upgrade;
use outrigger_app::files;
use outrigger_config::{
    self as config, Base, Code, FileSource, Findings, ProcessEnvironment, Severity, SharedFile, Style, Text,
};
use outrigger_console::{
    admin::printable,
    exit,
    failure::{Failure, ensure},
    layout::Layout,
    output::Output,
};
use outrigger_types::sanitise_char;

/// Arguments of `outrigger check`.
#[derive(clap::Args, Debug)]
#[command(
    about = "Validate a configuration file, or the files of `apply`, and report all problems with line and column",
    after_help = "Exit codes: 0 valid, 1 the file, or a file that it refers to, cannot be used, 2 usage error, 3\n\
                  invalid (with --strict also: warnings).\n\n\
                  Examples:\n  \
                  outrigger check outrigger.yaml\n  \
                  outrigger check --print - < outrigger.yaml\n  \
                  outrigger check mesh/ --against outrigger.yaml\n  \
                  outrigger check --explain OR201"
)]
pub(super) struct CheckArgs {
    /// File to check, or directory with shared entries; `-` reads standard input
    #[arg(default_value_os_t = Layout::find(None).file())]
    file: PathBuf,
    /// Format of the findings and of --print
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Print the effective configuration: with defaults, secrets masked
    #[arg(long)]
    print: bool,
    /// Print the routes in matching order
    #[arg(long)]
    routes: bool,
    /// Treat warnings as errors
    #[arg(long)]
    strict: bool,
    /// Do not open the files that the configuration refers to: certificates, keys, tokens, directories
    #[arg(long)]
    skip_files: bool,
    /// Print the steps of the upgrade from release 0.6, even if no such sidecar runs with this file
    #[arg(long, conflicts_with_all = ["print", "routes", "shared", "against"])]
    upgrade: bool,
    /// Treat the file as shared entries, even if it is empty or looks like a sidecar's configuration
    #[arg(long, conflicts_with_all = ["print", "routes"])]
    shared: bool,
    /// Check shared entries as the sidecar with this configuration would
    #[arg(long, value_name = "FILE", conflicts_with_all = ["print", "routes"])]
    against: Option<PathBuf>,
    /// Explain a finding code, such as OR201, and exit
    #[arg(long, value_name = "CODE")]
    explain: Option<String>,
}

/// Runs the command. Findings go to standard output, or to standard error with `--print` or `--routes`.
pub(super) fn check(args: &CheckArgs) -> Result<(), Failure> {
    let style = |terminal: bool| {
        let colours = terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        if colours { Style::Coloured } else { Style::Plain }
    };
    let mut streams = Streams {
        out: &mut io::stdout().lock(),
        out_style: style(io::stdout().is_terminal()),
        err: &mut io::stderr().lock(),
        err_style: style(io::stderr().is_terminal()),
    };
    // If the output cannot be written (closed pipe), the error cannot be printed either.
    let code = run(args, &mut streams).unwrap_or(exit::FAILED);
    ensure(code == 0, code)
}

/// Output streams of the command.
struct Streams<'a> {
    out: &'a mut dyn Write,
    out_style: Style,
    err: &'a mut dyn Write,
    err_style: Style,
}

/// Runs the command with the given streams; returns the exit code.
fn run(args: &CheckArgs, streams: &mut Streams<'_>) -> io::Result<u8> {
    if let Some(id) = &args.explain {
        return explain(id, streams);
    }
    let may_be_shared = !args.print && !args.routes;
    if may_be_shared && args.file.is_dir() {
        return check_shared(args, SharedFiles::read(&[&args.file]), streams);
    }
    let text = match read(&args.file) {
        Ok(text) => text,
        Err(problem) => {
            writeln!(streams.err, "error: cannot read {}: {problem}", args.file.display())?;
            return Ok(exit::FAILED);
        }
    };
    if args.shared || args.against.is_some() || (may_be_shared && SharedFile::resembles(&text)) {
        return check_shared(args, Ok(SharedFiles::of(&text)), streams);
    }

    let loaded = Base::load(&text, &ProcessEnvironment);
    let (bundle, findings) = match &loaded {
        Ok(base) => (Some(base.bundle()), base.findings()),
        Err(errors) => (None, errors),
    };
    let opens_files = !args.skip_files && !args.print && !args.routes;
    let problems = bundle.filter(|_| opens_files).map(files::problems).unwrap_or_default();
    let warnings = bundle.filter(|_| opens_files).map(files::warnings).unwrap_or_default();
    for (severity, all) in [("error", &problems), ("warning", &warnings)] {
        for problem in all {
            writeln!(streams.err, "{severity}: {}", problem.chars().map(sanitise_char).collect::<String>())?;
        }
    }
    // It is about this machine at this moment, so it does not make the file fail.
    if let Some(warning) = bundle.filter(|_| opens_files).and_then(outrigger_join::exposure_warning) {
        writeln!(streams.err, "warning: {warning}")?;
    }
    // With `--print` and `--routes`, standard error may be a JSON document.
    for key in config::obsolete_keys(&text).into_iter().filter(|_| may_be_shared) {
        writeln!(streams.err, "note: `{key}` has no effect, and can be removed")?;
    }
    if let Ok(base) = &loaded
        && (args.upgrade || (opens_files && check_upgrade::is_last_release_running(base.bundle())))
    {
        for step in check_upgrade::steps(base) {
            writeln!(streams.err, "upgrade: {}", printable(&step))?;
        }
    }

    let are_files_usable = problems.is_empty() && (warnings.is_empty() || !args.strict);
    match bundle {
        Some(bundle) if args.print || args.routes => {
            if !findings.is_empty() {
                report(findings, args.output, streams.err_style, streams.err)?;
            }
            if args.print {
                let document = config::effective_json(bundle);
                let text = args.output.format(&document, |_| config::effective_yaml(bundle));
                streams.out.write_all(text.as_bytes())?;
            }
            if args.routes {
                streams.out.write_all(config::routes_in_order(bundle).as_bytes())?;
            }
        }
        // The report would say that the configuration is valid.
        _ if findings.is_empty() && !are_files_usable && args.output == Output::Text => {}
        _ => report(findings, args.output, streams.out_style, streams.out)?,
    }
    let failures = if args.strict { findings.items().len() } else { findings.count(Severity::Error) };
    Ok(match failures {
        0 if are_files_usable => 0,
        0 => exit::FAILED,
        _ => exit::INVALID,
    })
}

fn check_shared(
    args: &CheckArgs,
    files: Result<SharedFiles, Failure>,
    streams: &mut Streams<'_>,
) -> io::Result<u8> {
    let found = match files.and_then(|files| SharedFindings::of(&args.file, &files, args.against.as_deref()))
    {
        Ok(found) => found,
        Err(failure) => return writeln!(streams.err, "{}", failure.text).map(|()| failure.code),
    };
    let document = found.to_document();
    streams
        .out
        .write_all(args.output.format(&document, |_| found.render_text(streams.out_style)).as_bytes())?;
    Ok(if document.errors > 0 || (args.strict && document.warnings > 0) { exit::INVALID } else { 0 })
}

fn explain(id: &str, streams: &mut Streams<'_>) -> io::Result<u8> {
    if let Some(code) = Code::find(id) {
        writeln!(streams.out, "{}: {}", code.id(), code.explanation())?;
        return Ok(0);
    }
    writeln!(streams.err, "error: unknown finding code `{id}`; expected a code such as OR201")?;
    Ok(exit::USAGE)
}

fn read(file: &Path) -> io::Result<Text> {
    if file == Path::new("-") {
        return Text::read("<stdin>", io::stdin().lock());
    }

    // A pod has no file before its first start. The chart checks its settings that way before an upgrade.
    if file == Layout::find(None).file() && !file.exists() {
        let draft =
            outrigger_join::configuration_of_new_pod().map_err(|failure| io::Error::other(failure.text))?;
        if let Some(draft) = draft {
            return Text::read("<new pod>", draft.as_bytes());
        }
    }
    FileSource::new(file).read()
}

fn report(findings: &Findings, output: Output, style: Style, to: &mut dyn Write) -> io::Result<()> {
    to.write_all(output.format(&findings.to_document(), |_| findings.render_text(style)).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Exit code, standard output and standard error for a file of `config/`, or any other path.
    fn outcome(file: &str, change: impl FnOnce(&mut CheckArgs)) -> (u8, String, String) {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../config").join(file);
        let mut args = CheckArgs {
            file,
            output: Output::Text,
            print: false,
            routes: false,
            strict: false,
            skip_files: false,
            upgrade: false,
            shared: false,
            against: None,
            explain: None,
        };
        change(&mut args);
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let (out_style, err_style) = (Style::Plain, Style::Plain);
        let code = run(&args, &mut Streams { out: &mut out, out_style, err: &mut err, err_style }).unwrap();
        (code, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
    }

    #[test]
    fn a_valid_file_is_reported_as_ok() {
        let (code, out, err) = outcome("minimal.yaml", |_| {});
        assert!(out.ends_with("minimal.yaml: ok\n"), "{out}");
        assert_eq!((code, err.as_str()), (0, ""));
    }

    #[test]
    fn the_steps_of_an_upgrade_do_not_fail_a_file() {
        let (code, _, err) = outcome("minimal.yaml", |args| (args.upgrade, args.strict) = (true, true));
        assert!(code == 0 && err.starts_with("upgrade: other users"), "{err}");
    }

    #[test]
    fn an_obsolete_key_gets_a_note_and_passes_the_strict_check() {
        let file = std::env::temp_dir().join(format!("outrigger-obsolete-key-{}.yaml", std::process::id()));
        std::fs::write(&file, "listeners: { http1_codec: hyper }\nroutes: []\n").unwrap();
        let (code, _, err) = outcome(file.to_str().unwrap(), |args| args.strict = true);
        std::fs::remove_file(&file).unwrap();
        assert_eq!(
            (code, err.as_str()),
            (0, "note: `listeners.http1_codec` has no effect, and can be removed\n")
        );
    }

    #[test]
    fn an_invalid_file_and_an_unreadable_one_have_codes_of_their_own() {
        let (code, out, _) = outcome("../Cargo.toml", |_| {});
        assert!(code == exit::INVALID && out.contains("error[OR"), "{out}");
        let (code, out, err) = outcome("none.yaml", |_| {});
        assert!(code == exit::FAILED && out.is_empty() && err.starts_with("error: cannot read"), "{err}");
    }

    #[test]
    fn check_opens_the_files_needed_at_startup() {
        let (code, _, err) = outcome("reference.yaml", |_| {});
        assert!(code == exit::FAILED && err.contains("error: mtls.ca: "), "{err}");
        assert_eq!(outcome("reference.yaml", |args| args.skip_files = true).0, 0);
    }

    #[test]
    fn findings_are_one_json_document_on_request() {
        let (_, out, _) = outcome("../Cargo.toml", |args| args.output = Output::Json);
        let document: serde_json::Value = serde_json::from_str(&out).unwrap();
        assert_eq!(document["kind"], "ConfigFindings");
    }

    #[test]
    fn routes_are_printed_in_the_order_in_which_they_are_considered() {
        let (code, out, _) = outcome("reference.yaml", |args| args.routes = true);
        let names: Vec<&str> = out.lines().filter_map(|line| line.split_whitespace().nth(1)).collect();
        assert_eq!((code, names), (0, vec!["api", "api", "tunnel", "api", "canary", "moved", "teapot"]));
    }

    #[test]
    fn the_printed_configuration_parses_again() {
        let (_, out, _) = outcome("reference.yaml", |args| args.print = true);
        assert!(config::parse("printed", &out, &ProcessEnvironment).is_ok());
    }

    #[test]
    fn codes_are_explained() {
        let (code, out, _) = outcome("", |args| args.explain = Some("or201".to_owned()));
        assert!(code == 0 && out.starts_with("OR201: "), "{out}");
        assert_eq!(outcome("", |args| args.explain = Some("OR999".to_owned())).0, exit::USAGE);
    }
}
