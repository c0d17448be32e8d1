//! Members that start while only one of three servers runs.

use crate::support::{App, eventually, machine::Machine};

#[tokio::test]
#[ignore = "full level: starts three servers, and waits for a quorum in vain"]
async fn a_returning_member_takes_its_rules_and_knows_that_it_still_renews() {
    let app = App::with_body("shop").await;
    let mut last = Machine::init("s1", &[]).await;
    let mut others = [last.admit(&["--server"], "s2", &[]).await, last.admit(&["--server"], "s3", &[]).await];
    super::member_removal::until_voters(&last, 3).await;
    let mut shop = last.admit(&["shop"], "shop-1", &["--app", &app.endpoint()]).await;
    let web = last.admit(&["web"], "web-1", &[]).await;
    last.succeed(&["intentions", "allow", "web", "--to", "shop"]).await;
    web.until_call("shop", "shop").await;

    shop.stop("TERM").await;
    last.succeed(&["intentions", "deny", "web", "--to", "shop"]).await;
    for server in &mut others {
        server.stop("KILL").await;
    }
    eventually("the quorum is lost", async || last.condition("store-no-quorum").await).await;
    shop.launch().await;
    eventually("the newer rule applies", async || {
        let status = web.call("shop").await.status;
        assert_ne!(status, 200, "the saved rule has let the caller in");
        (status == 403).then_some(())
    })
    .await;

    eventually("the last server withholds the trust bundle", async || {
        shop.condition("certificate-renewal-failed").await.filter(|text| text.contains("(503)"))
    })
    .await;
    assert_eq!(shop.condition("certificate-not-renewed").await, None);
    last.stop("KILL").await;
    eventually("the countdown begins", async || shop.condition("certificate-not-renewed").await).await;
}
