//! Combines revocation lists of unknown age. Their dates do not help: a server that is behind signs its old list anew.

use std::collections::BTreeSet;

use super::{PemFiles, encoded};

impl PemFiles {
    /// Returns these files with `lists` added; `None` if those revoke nothing new. Both must be in PEM.
    pub fn with_revocations(&self, lists: &[u8]) -> Option<Self> {
        let is_new = !serials(lists).is_subset(&serials(&self.crls));
        is_new.then(|| Self { crls: [&self.crls, lists].concat(), ..self.clone() })
    }
}

fn serials(lists: &[u8]) -> BTreeSet<Vec<u8>> {
    let mut serials = BTreeSet::new();
    for der in encoded::revocation_lists(lists).unwrap_or_default() {
        if let Ok((_, list)) = x509_parser::parse_x509_crl(&der) {
            serials.extend(list.iter_revoked_certificates().map(|one| one.raw_serial().to_vec()));
        }
    }
    serials
}

#[cfg(test)]
mod tests {
    use crate::{
        Material,
        test_authority::{Authority, LeafParams, now},
    };

    #[test]
    fn each_of_several_lists_of_one_issuer_revokes() {
        const ID: &str = "spiffe://mesh.test/service/web";
        let authority = Authority::new("root");
        for (serial, is_valid) in [(1, false), (2, false), (3, true)] {
            let mut files = authority.issue(&LeafParams { serial, ..LeafParams::good(ID) });
            for revoked in [1, 2] {
                files = files.with_revocations(&authority.revoke(revoked)).unwrap();
            }
            assert_eq!(files.with_revocations(&authority.revoke(1)), None);
            let read = Material::read(&files, &"mesh.test".parse().unwrap(), &ID.parse().unwrap(), now());
            assert_eq!(read.is_ok(), is_valid, "{serial}");
        }
    }
}
