use super::*;

fn request(key: i16, version: i16, body: impl FnOnce(&mut Writer) -> &mut Writer) -> Result<Request, WireError> {
    let frame = body(Writer::default().i16(key).i16(version).i32(9).string("test")).finish()[1..].concat();
    decode(&mut Reader::new(frame.into())).map(|(_, request)| request)
}

#[test]
fn a_declared_length_beyond_the_frame_is_an_error() {
    assert_eq!(request(3, 1, |writer| writer.i32(i32::MAX)), Err(WireError::Truncated));
    assert_eq!(request(36, 1, |writer| writer.i32(i32::MAX)), Err(WireError::Truncated));
    assert_eq!(request(3, 1, |writer| writer.i32(-2)), Err(WireError::Null));
    let many = vec![""; millpond_base::limits::KAFKA_ELEMENTS_MAX + 1];
    assert_eq!(
        request(3, 1, |writer| writer.array(&many, |writer, name| writer.string(name))),
        Err(WireError::TooManyElements)
    );
}

#[test]
fn an_empty_list_of_topics_means_all_only_in_version_0() {
    assert_eq!(request(3, 0, |writer| writer.i32(0)), Ok(Request::Metadata(None)));
    assert_eq!(request(3, 1, |writer| writer.i32(0)), Ok(Request::Metadata(Some(Vec::new()))));
    assert_eq!(request(3, 1, |writer| writer.i32(-1)), Ok(Request::Metadata(None)));
}

#[test]
fn only_api_versions_is_answered_in_a_version_that_is_not_offered() {
    assert_eq!(request(1, 12, |writer| writer), Err(WireError::Unsupported { key: 1, version: 12 }));
    assert_eq!(request(18, 99, |writer| writer), Ok(Request::ApiVersions));
    let body = |version| {
        let mut writer = Writer::default();
        write_api_versions(&mut writer, version);
        writer.finish()[1..].concat()
    };
    assert_eq!((&body(99)[..2], &body(99)[2..]), (&[0, 35][..], &body(0)[2..]));
}
