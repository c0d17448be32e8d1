//! Which join tokens outlast rotations of the root.

use super::*;

fn rotate_thrice(authority: &Authority) {
    for _ in 0..9 {
        authority.rotate(Force::No, start()).unwrap();
    }
}

fn states(authority: &Authority) -> Vec<&'static str> {
    authority.token_states(start()).unwrap().into_iter().map(|(state, _)| state).collect()
}

fn join(authority: &Authority, token: &JoinToken) -> Result<Signed, CaError> {
    authority.join(&KeyRequest::naming(None).unwrap().request, token, None, None, start())
}

#[test]
fn a_token_holds_up_no_rotation_and_outlasts_all() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let (token, _) = authority.create_token(&identity("api"), HOUR, start()).unwrap();
    rotate_thrice(&authority);
    assert_eq!((states(&authority), authority.status(start()).unwrap().usable_tokens), (vec!["usable"], 1));
    assert_eq!(join(&authority, &token).unwrap().leaf.root, 4);
}

#[test]
fn a_token_that_a_root_of_release_0_5_has_ended_stays_ended() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let (ended, _) = authority.create_token(&identity("api"), HOUR, start()).unwrap();
    let added = authority.update(start().into(), |state| {
        state.roots.push(authority.make_root(2..=2, DAY, start().into())?);
        Ok(())
    });
    added.unwrap();
    let (later, _) = authority.create_token(&identity("api"), HOUR, start()).unwrap();
    assert!(matches!(authority.rotate(Force::No, start()), Err(CaError::TokensOfOldRoot(_))));
    authority.rotate(Force::Yes, start()).unwrap();
    authority.rotate(Force::No, start()).unwrap();
    rotate_thrice(&authority);
    assert_eq!(states(&authority), ["outdated", "usable"]);
    assert!(matches!(join(&authority, &ended), Err(CaError::Token(TokenError::OldRoot))));
    assert_eq!(join(&authority, &later).unwrap().leaf.root, 5);
}
