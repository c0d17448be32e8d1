//! Sessions stay at their endpoint through the errors of other users and through splits, and move when it cannot serve them.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use serde_json::{Value, json};

use crate::support::{
    App, Response, Sidecar, ok, send,
    sidecar::{api, with},
};

/// Responds with its name, and with 503 on `/broken` or while it is down.
async fn instance(name: &'static str) -> (App, Arc<AtomicBool>) {
    let is_down = Arc::new(AtomicBool::new(false));
    let switch = Arc::clone(&is_down);
    let app = App::responding(move |request| {
        if request.target() == "/broken" || is_down.load(SeqCst) {
            b"HTTP/1.1 503 Down\r\ncontent-length: 0\r\n\r\n".to_vec()
        } else {
            ok(name)
        }
    });
    (app.await, switch)
}

#[derive(Clone, Default)]
struct Browser {
    cookie: String,
}

impl Browser {
    async fn visit(&mut self, sidecar: &Sidecar, start: &str) -> Response {
        let request =
            format!("{start} HTTP/1.1\r\nhost: h\r\ncookie: {}\r\ncontent-length: 0\r\n\r\n", self.cookie);
        let response = send(sidecar.outbound(), request).await;
        if let Some(field) = response.field("set-cookie") {
            self.cookie = field.split(';').next().unwrap_or_default().to_owned();
        }
        response
    }

    /// Returns the instances that respond to twenty requests.
    async fn instances(&mut self, sidecar: &Sidecar) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for _ in 0..20 {
            names.insert(self.visit(sidecar, "GET /").await.text());
        }
        names
    }
}

fn sticky(apps: &[&App]) -> Value {
    json!({ "endpoints": apps.iter().map(|app| app.endpoint()).collect::<Vec<_>>(), "session_affinity": { "cookie": "sid" } })
}

async fn start(apps: &[&App]) -> Sidecar {
    let service = with(sticky(apps), json!({ "circuit_breaker": { "open_time": "1m" } }));
    let sidecar = Sidecar::start(with(api(&[]), json!({ "services": { "api": service } }))).await;
    sidecar.until_metric("outrigger_endpoints", &["service=\"api\"", "state=\"healthy\""], 2.0).await;
    sidecar
}

#[tokio::test]
async fn the_errors_of_one_user_move_no_session() {
    let ((a, _), (b, _)) = (instance("a").await, instance("b").await);
    let sidecar = start(&[&a, &b]).await;
    let mut unlucky = Browser::default();
    let home = unlucky.instances(&sidecar).await;
    let mut other = unlucky.clone();
    for start in ["GET /broken", "POST /broken"] {
        for _ in 0..12 {
            assert_eq!(unlucky.visit(&sidecar, start).await.status, 503);
        }
        assert_eq!(other.instances(&sidecar).await, home);
    }
    assert!(sidecar.log().contains("circuit breaker opened"));
    assert_eq!((home.len(), &unlucky.cookie), (1, &other.cookie));
}

#[tokio::test]
async fn sessions_leave_an_endpoint_that_serves_nobody() {
    let ((a, a_is_down), (b, b_is_down)) = (instance("a").await, instance("b").await);
    let sidecar = start(&[&a, &b]).await;
    let mut reader = Browser::default();
    let home = reader.visit(&sidecar, "GET /").await.text();
    let mut writer = reader.clone();
    assert_eq!(writer.visit(&sidecar, "POST /").await.text(), home);
    let (is_down, other) = if home == "a" { (a_is_down, "b") } else { (b_is_down, "a") };
    is_down.store(true, SeqCst);
    for _ in 0..7 {
        assert_eq!(reader.visit(&sidecar, "GET /").await.status, 503);
    }
    assert_eq!(reader.visit(&sidecar, "GET /").await.text(), other);
    assert_eq!(writer.visit(&sidecar, "POST /").await.status, 503, "a POST is not repeated");
    is_down.store(false, SeqCst);
    for browser in [&mut reader, &mut writer] {
        assert_eq!(browser.instances(&sidecar).await, BTreeSet::from([other.to_owned()]));
    }
}

#[tokio::test]
async fn a_session_stays_on_its_side_of_a_split_until_that_has_no_weight() {
    let apps = [App::with_body("old-1").await, App::with_body("old-2").await, App::with_body("new").await];
    let route = |old: u32, new: u32, more: &Value| {
        let split = json!([{ "service": "old", "weight": old }, { "service": "new", "weight": new }]);
        json!({ "routes": [with(json!({ "name": "all", "split": split }), more.clone())] })
    };
    let services =
        json!({ "old": sticky(&[&apps[0], &apps[1]]), "new": { "endpoints": [apps[2].endpoint()] } });
    for more in [json!({}), json!({ "sticky": { "cookie": "sid" } })] {
        let mut sidecar = Sidecar::start(with(route(0, 100, &more), json!({ "services": services }))).await;
        let mut early = Browser::default();
        let new = early.instances(&sidecar).await;
        sidecar.edit(route(80, 20, &more));
        assert_eq!(sidecar.reload().await.0, 200);
        assert_eq!(early.instances(&sidecar).await, new);
        assert_eq!(Browser::default().instances(&sidecar).await.len(), 1);
        sidecar.edit(route(100, 0, &more));
        assert_eq!(sidecar.reload().await.0, 200);
        let moved = early.instances(&sidecar).await;
        assert!(moved.len() == 1 && moved != new, "{moved:?}");
    }
}

#[tokio::test]
async fn services_that_share_the_name_of_the_cookie_keep_their_sessions() {
    let mut apps = Vec::new();
    for name in ["shop-1", "shop-2", "cart-1", "cart-2"] {
        apps.push(App::with_body(name).await);
    }
    let sidecar = Sidecar::start(json!({
        "routes": [
            { "name": "cart", "match": { "path_prefix": "/cart" }, "service": "cart" },
            { "name": "shop", "service": "shop" },
        ],
        "services": { "shop": sticky(&[&apps[0], &apps[1]]), "cart": sticky(&[&apps[2], &apps[3]]) },
    }))
    .await;
    let (mut browser, mut names) = (Browser::default(), BTreeSet::new());
    for start in ["GET /", "GET /cart"].repeat(15) {
        names.insert(browser.visit(&sidecar, start).await.text());
    }
    assert_eq!(names.len(), 2, "{names:?}");
}
