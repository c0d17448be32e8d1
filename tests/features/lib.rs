//! Has no code. Its manifest lets `cargo run` and `cargo test` share one build (ADR 0047).
