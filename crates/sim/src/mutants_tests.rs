//! Tests that each planted bug is in its declared file, and that only one is enabled at a time.

use model::planted_bugs::{Mutation, choose};

#[test]
fn each_bug_is_planted_in_its_declared_file() {
    for mutation in Mutation::ALL {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(mutation.file());
        let source = std::fs::read_to_string(&path).expect("the declared file exists");
        let forms = [format!("Mutation::{mutation:?}.is_on()"), format!("{mutation:?} =>")];
        assert!(forms.iter().any(|form| source.contains(form)), "{mutation:?} is not in {path:?}");
    }
}

#[test]
fn only_one_bug_is_enabled_at_a_time() {
    choose(Some(Mutation::AckBeforeDurable));
    assert!(Mutation::AckBeforeDurable.is_on() && !Mutation::ReadUncommitted.is_on());
    choose(None);
    assert!(!Mutation::AckBeforeDurable.is_on());
}
