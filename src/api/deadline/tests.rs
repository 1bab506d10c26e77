use proptest::prelude::*;
use tonic::metadata::MetadataValue;

use super::*;

fn error_message(result: Result<impl std::fmt::Debug>) -> String {
    result.expect_err("expected an error").to_string()
}

fn metadata_with_timeout(text: &str) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    metadata.insert(TIMEOUT_HEADER, MetadataValue::try_from(text).expect("ascii"));
    metadata
}

#[test]
fn timeout_is_parsed_shortened_and_capped() {
    let limits = Limits::default();
    let cases = [
        ("2S", Duration::from_millis(1900)),
        ("500m", Duration::from_millis(400)),
        ("250000u", Duration::from_millis(200)),
        ("10m", Duration::from_millis(8)),
        ("99999995n", Duration::from_nanos(79_999_996)),
        ("2M", limits.max_request_timeout),
        ("99999999H", limits.max_request_timeout),
    ];
    for (text, expected) in cases {
        assert_eq!(
            timeout_from_metadata(&metadata_with_timeout(text), &limits),
            Ok(Some(expected)),
            "{text}"
        );
    }
    assert_eq!(timeout_from_metadata(&MetadataMap::new(), &limits), Ok(None));
}

#[test]
fn malformed_timeout_is_rejected() {
    for text in ["", "S", "5", "5s", "-5S", "+5S", "1.5S", "123456789S", "0S", "5 S", "five"] {
        let error =
            error_message(timeout_from_metadata(&metadata_with_timeout(text), &Limits::default()));
        assert!(error.starts_with("grpc-timeout: "), "{text}: {error}");
        assert!(error.contains(&format!("{text:?}")), "{text}: {error}");
    }
}

proptest! {
    #[test]
    fn timeout_parser_never_panics(text in "[ -~]{0,12}") {
        let _ = timeout_from_metadata(&metadata_with_timeout(&text), &Limits::default());
    }
}
