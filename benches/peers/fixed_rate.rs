//! Sends HTTP/1.1 requests at a fixed rate, and prints percentiles of their latency. Each request has its time in a
//! schedule, and its latency counts from there: a stalled server is charged for all requests that it delays (no
//! coordinated omission).
//!
//! `fixed_rate ADDRESS HOST REQUESTS_PER_SECOND SECONDS [PATH]` prints the number of requests, then p50, p99 and p99.9 in µs.

#![expect(clippy::print_stdout, reason = "the output is the result")]

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};

/// Each has a thread, because the timers of async runtimes are only precise to a millisecond.
const CONNECTIONS: u32 = 64;
/// Time for the threads to start before the first request is due.
const LEAD: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, host, rate, seconds, path @ ..] = &arguments[..] else {
        bail!("usage: fixed_rate ADDRESS HOST REQUESTS_PER_SECOND SECONDS [PATH]");
    };
    let (rate, seconds): (u32, u32) = (rate.parse()?, seconds.parse()?);
    let total = rate.checked_mul(seconds).filter(|total| *total > 0).context("invalid number of requests")?;
    let path = path.first().map_or("/", String::as_str);
    let request = &format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
    let connections: Vec<_> = (0..CONNECTIONS).map(|_| connect(address, request)).collect::<Result<_>>()?;
    let start = Instant::now() + LEAD;
    let send = |first: u32, mut connection| -> Result<Vec<Duration>> {
        let timed = |number: u32| {
            let due = start + Duration::from_secs(number.into()) / rate;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            exchange(&mut connection, request).map(|()| due.elapsed())
        };
        (first..total).step_by(CONNECTIONS as usize).map(timed).collect()
    };
    let latencies: Result<Vec<_>> = thread::scope(|scope| {
        let threads: Vec<_> =
            (0..).zip(connections).map(|(first, one)| scope.spawn(move || send(first, one))).collect();
        threads.into_iter().map(|one| one.join().map_err(|_| anyhow!("a thread panicked"))?).collect()
    });
    let mut latencies = latencies?.concat();
    latencies.sort_unstable();
    let at = |thousandths: usize| latencies[latencies.len() * thousandths / 1000].as_micros();
    println!("{} {} {} {}", latencies.len(), at(500), at(990), at(999));
    Ok(())
}

/// Returns a connection that has carried a first request.
fn connect(address: &str, request: &str) -> Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut connection = BufReader::new(stream);
    exchange(&mut connection, request)?;
    Ok(connection)
}

/// Sends a request and reads its response, which must be a 200 with a `Content-Length`.
fn exchange(connection: &mut BufReader<TcpStream>, request: &str) -> Result<()> {
    connection.get_mut().write_all(request.as_bytes())?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(connection.read_line(&mut head)? > 0, "the connection was closed");
    }
    ensure!(head.starts_with("HTTP/1.1 200 "), "unexpected response: {head}");
    head.make_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
    let length = length.context("response without a length")?.trim().parse()?;
    ensure!(io::copy(&mut connection.take(length), &mut io::sink())? == length, "incomplete response");
    Ok(())
}
