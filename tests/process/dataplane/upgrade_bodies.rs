//! An upgrade request with a body, whose endpoint switches protocols before it has read that body.

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    dataplane::mtls::Pair,
    support::{
        App, Client, SHORT_TIMEOUT, Sidecar,
        sidecar::{api, with},
        wait_until, within,
    },
};

const UPGRADE: &str = "POST / HTTP/1.1\r\nhost: api\r\nconnection: upgrade\r\nupgrade: echo\r\n";
const SWITCH: &str = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";

/// Responds with 101 to a head, and sends back everything that follows.
async fn echo_app() -> App {
    App::script(|mut connection| async move {
        let Some(_) = connection.head().await else { return };
        connection.send(SWITCH).await;
        loop {
            let received = connection.wire.read_some().await;
            if received.is_empty() {
                return;
            }
            connection.send(received).await;
        }
    })
    .await
}

#[tokio::test]
async fn the_body_of_an_upgrade_reaches_the_endpoint_before_the_tunnel() {
    let app = echo_app().await;
    let (one, two) = (Sidecar::start(api(&[app.endpoint()])).await, Pair::start(&app).await);
    for sidecar in [&one, &two.web] {
        for (fields, rest) in [
            ("content-length: 10", "0123456789PING"),
            ("content-length: 10\r\nexpect: 100-continue", "0123456789PING"),
            ("transfer-encoding: chunked", "1\r\nx\r\n0\r\nX-Sum: 1\r\n\r\nPING"),
        ] {
            // The client sends the rest after the 101, or a part or all of it before.
            for cut in [0, 4, rest.len()] {
                let (early, late) = rest.split_at(cut);
                let mut client = Client::connect(sidecar.outbound()).await;
                client.send(format!("{UPGRADE}{fields}\r\n\r\n{early}")).await;
                let response = client.response().await;
                assert_eq!(response.status, 101, "{fields}, {cut}");
                if cut == 0 {
                    assert_eq!(
                        response.informational.len(),
                        usize::from(fields.contains("expect")),
                        "{fields}"
                    );
                }
                client.send(late).await;
                assert_eq!(String::from_utf8_lossy(&client.bytes(rest.len()).await), rest, "{fields}, {cut}");
            }
        }
    }
}

#[tokio::test]
async fn the_endpoint_of_an_upgrade_can_send_while_it_gets_the_body() {
    const HALF: usize = 200_000;
    let app = echo_app().await;
    let pair = Pair::start(&app).await;
    let mut client = Client::connect(pair.web.outbound()).await;
    client.send(format!("{UPGRADE}content-length: {}\r\n\r\n", 2 * HALF)).await;
    assert_eq!(client.response().await.status, 101);
    let (mut reader, mut writer) = client.into_stream().into_split();
    // Each part is sent only when the one before has come back.
    for part in [vec![b'a'; HALF], vec![b'b'; HALF], b"PING".to_vec()] {
        let mut echo = vec![0; part.len()];
        let both = async { tokio::try_join!(writer.write_all(&part), reader.read_exact(&mut echo)) };
        within("the echo arrives", both).await.expect("an open connection");
        assert!(echo == part);
    }
}

#[tokio::test]
async fn an_upgrade_whose_body_is_malformed_or_stalls_ends_on_both_sides() {
    let app = echo_app().await;
    let patient = Sidecar::start(api(&[app.endpoint()])).await;
    let timeout = json!({ "listeners": { "silence_timeout": SHORT_TIMEOUT } });
    let impatient = Sidecar::start(with(api(&[app.endpoint()]), timeout)).await;
    for (sidecar, rest) in [(&patient, "zz\r\nPING"), (&impatient, "")] {
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send(format!("{UPGRADE}transfer-encoding: chunked\r\n\r\n")).await;
        // On a busy machine, the short timeout may expire before the 101.
        let status = client.response().await.status;
        assert!(status == 101 || rest.is_empty(), "{status}");
        client.send(rest).await;
        client.closed().await;
        wait_until("the connection to the application is closed", || app.open() == 0).await;
    }
}
