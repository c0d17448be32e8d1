//! Measures how fast members detect failures and receive updates, how often they are wrong, and the traffic: simulated
//! in virtual time with tests/support/gossip.rs. `cargo bench --bench membership` prints the results, `-- --report DIR`
//! writes them to a directory, and `-- --test` runs a short version without a report. `-- --members N` measures only one
//! mesh of that size; its memory grows with N².
#![expect(clippy::print_stdout, reason = "a bench reports there")]

#[allow(dead_code, clippy::unwrap_used, reason = "of the tests, which use more of it")]
#[path = "../tests/support/gossip.rs"]
mod gossip;
#[path = "membership/plot.rs"]
mod plot;
#[path = "membership/report.rs"]
mod report;
#[path = "membership/trials.rs"]
mod trials;

use std::{path::PathBuf, time::Instant};

use trials::{Figures, Large, Plan, percentile};

fn main() -> std::io::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Some(at) = arguments.iter().position(|argument| argument == "--members") {
        let members =
            arguments.get(at + 1).and_then(|number| number.parse().ok()).filter(|members| *members > 1);
        print_large(members.ok_or_else(|| std::io::Error::other("--members needs a number above 1"))?);
        return Ok(());
    }
    let is_test = arguments.iter().any(|argument| argument == "--test");
    let directory = arguments.iter().position(|argument| argument == "--report");
    let directory = directory.and_then(|at| arguments.get(at + 1)).map(PathBuf::from);
    let plan = if is_test { Plan::short() } else { Plan::full() };
    let begun = Instant::now();
    let figures = Figures::measure(&plan, |what| {
        println!("{:4} s: {what}", begun.elapsed().as_secs());
    });
    let text = report::markdown(&plan, &figures);
    match directory.filter(|_| !is_test) {
        Some(directory) => {
            std::fs::create_dir_all(&directory)?;
            std::fs::write(directory.join("membership.md"), text)?;
            std::fs::write(directory.join("membership.svg"), plot::svg(&figures))?;
        }
        None => println!("{text}"),
    }
    println!("{:4} s in total", begun.elapsed().as_secs());
    Ok(())
}

fn print_large(members: usize) {
    let Large { idle, news, kills } = Large::measure(members);
    let changes: Vec<f64> = news.reached.iter().filter_map(|times| times.last().copied()).collect();
    println!(
        "{members} members; each sends {idle:.0} bytes a second at rest; {} missed a change",
        news.missed
    );
    for (what, times) in [
        ("a change is known to all", &changes),
        ("a killed member is suspected", &kills.suspected),
        ("it is declared dead", &kills.dead),
        ("all know that", &kills.known),
    ] {
        let [median, slowest] = [0.5, 1.0].map(|share| percentile(times, share));
        println!("{what}: after {median:.2} s, at most {slowest:.2} s, in {} trials", times.len());
    }
}
