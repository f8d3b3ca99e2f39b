use super::*;
use crate::json::JsonObjectMembers;

/// The current time in these tests: 2026-12-21T20:00:00Z.
const NOW: i64 = 1_797_883_200_000_000_000;

fn normalized_by(source: SourceOptions, json: &str) -> RawRecord {
    let time_context = TimestampDefaults::utc(NOW);
    let mut record =
        RawRecord::of_document(JsonObjectMembers::read(&json.to_owned().into()).unwrap(), None, &time_context);
    RecordNormalizer::new(time_context, source).normalize(&mut record);
    record
}

fn normalized(json: &str) -> RawRecord {
    normalized_by(SourceOptions::default(), json)
}

fn format_pairs(pairs: &TextPairs) -> String {
    pairs.iter().map(|(name, value)| format!("{}={}", name.as_str(), value.as_str())).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_number_is_a_time_only_if_it_is_plausible() {
    for (members, time, fields) in [
        (r#""time":12"#, ParsedTime::Absent, "time=12"),
        (r#""time":250000000"#, ParsedTime::Absent, "time=250000000"),
        (r#""time":3500000000"#, ParsedTime::Absent, "time=3500000000"),
        (r#""time":12,"ts":1797883200"#, ParsedTime::At(NOW), "time=12"),
        (r#""timestamp":0"#, ParsedTime::Invalid, "timestamp=0"),
        (r#""timestamp":-5"#, ParsedTime::Invalid, "timestamp=-5"),
        (r#""time":"1970-01-01T00:00:42Z""#, ParsedTime::Invalid, "original_timestamp=1970-01-01T00:00:42Z"),
        (r#""time":"2000-01-01T00:04:00Z""#, ParsedTime::Invalid, "original_timestamp=2000-01-01T00:04:00Z"),
        (r#""time":"1995-07-01T00:00:00Z""#, ParsedTime::At(804_556_800_000_000_000), ""),
    ] {
        let record = normalized(&format!(r#"{{"msg":"x",{members}}}"#));
        assert_eq!((record.time, format_pairs(&record.fields).as_str()), (time, fields), "{members}");
    }
}

#[test]
fn a_timestamp_in_too_large_a_unit_is_corrected_if_that_makes_it_recent() {
    for factor in [1, 1_000, 1_000_000, 1_000_000_000] {
        assert_eq!(in_likely_unit(NOW / factor, NOW), NOW);
    }
    assert_eq!(in_likely_unit(42_000_000_000, NOW), 42_000_000_000);
}

#[test]
fn arrival_time_mode_keeps_the_original_timestamp_as_a_field() {
    let record = normalized_by(
        SourceOptions { arrival_time: true, ..SourceOptions::default() },
        r#"{"msg":"x","ts":1500000000}"#,
    );
    assert_eq!(
        (record.time, format_pairs(&record.fields).as_str()),
        (ParsedTime::At(NOW), "original_timestamp=2017-07-14T02:40:00Z")
    );
}

#[test]
fn host_string_or_object_becomes_a_label_unless_it_is_generated() {
    for (host, labels) in [
        (r#""web-1""#, "host=web-1"),
        (r#"{"name":"web-1","ip":"10.0.0.1"}"#, "host=web-1"),
        (r#"{"hostname":"web-1"}"#, "host=web-1"),
        (r#"{"name":"shop-7d9c5b6f4-x2k8p"}"#, ""),
        (r#"{"name":"8c41f7a2d90b"}"#, ""),
        (r#"["a","b"]"#, ""),
        ("7", ""),
    ] {
        assert_eq!(format_pairs(&normalized(&format!(r#"{{"msg":"x","host":{host}}}"#)).labels), labels, "{host}");
    }
}

#[test]
fn service_defaults_to_the_container_name_for_a_pod() {
    let pod = r#""kubernetes":{"namespace_name":"prod","pod_name":"shop-1","container_name":"web"}"#;
    let record = normalized(&format!(r#"{{"msg":"x","pod":"other",{pod}}}"#));
    assert_eq!(
        (record.service, format_pairs(&record.labels).as_str()),
        (Some("web".into()), "namespace=prod container=web")
    );
    assert!(
        format_pairs(&record.fields).starts_with("pod_extracted=other")
            && format_pairs(&record.fields).ends_with(" pod=shop-1")
    );
    assert_eq!(normalized(&format!(r#"{{"msg":"x","app":"shop",{pod}}}"#)).service, Some("shop".into()));
    for own in ["k8s.namespace.name", "kubernetes_namespace_name", "kubernetes.namespace"] {
        assert!(
            format_pairs(&normalized(&format!(r#"{{"msg":"x","{own}":"own",{pod}}}"#)).labels)
                .starts_with("namespace=prod"),
            "{own}"
        );
    }
    assert_eq!(format_pairs(&normalized(r#"{"msg":"x","namespace":"prod","pod":"shop-1"}"#).labels), "");
}

#[test]
fn container_specific_parts_are_stripped_from_a_tag() {
    let id = "8c41f7a2".repeat(8);
    for (tag, stable) in [
        (format!("kube.var.log.containers.shop-1_prod_web-{id}.log"), "kube.var.log.containers"),
        ("k8s.var.log.pods.prod_shop-1_5b0e.web.0.log".to_owned(), "k8s.var.log.pods"),
        (format!("docker.{}", &id[..12]), "docker"),
        (id[..12].to_owned(), ""),
        ("shop.orders".to_owned(), "shop.orders"),
    ] {
        assert_eq!(stable_tag(&tag, Some(&id)), stable);
    }
}
