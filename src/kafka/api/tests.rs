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
    for (version, count, topics) in [(0, 0, None), (1, 0, Some(Vec::new())), (1, -1, None)] {
        assert_eq!(request(3, version, |writer| writer.i32(count)), Ok(Request::Metadata { topics, may_create: true }));
    }
}

#[test]
fn a_flexible_request_has_short_lengths_and_its_tagged_fields_are_skipped() {
    let expected = Request::Metadata { topics: Some(vec!["a".repeat(200), "b".to_owned()]), may_create: false };
    let body = [&b"\x01\x07\x02xy\x03\xc9\x01"[..], &[b'a'; 200], b"\x02\0\0\x01\x01z\x02b\0\0\0\0\0"].concat();
    assert_eq!(request(3, 9, |writer| writer.raw(&body)), Ok(expected));
    assert_eq!(request(3, 9, |writer| writer.raw(b"\x01\0\x7f")), Err(WireError::Truncated));
    assert_eq!(request(3, 9, |writer| writer.raw(&[0xff; 9])), Err(WireError::Truncated));
}

#[test]
fn offsets_are_listed_in_the_versions_of_kafka_3_0_to_3_8() {
    let earliest = Some(fetch::LookupTarget::Earliest);
    for (version, time, target) in [(7, -2_i64, earliest), (7, -3, None), (8, -4, earliest)] {
        let body =
            [&b"\0\xff\xff\xff\xff\0\x02\x02t\x02\0\0\0\x05\xff\xff\xff\xff"[..], &time.to_be_bytes(), b"\0\0\0"];
        let expected = Request::ListOffsets(vec![("t".to_owned(), vec![OffsetLookup { partition: 5, target }])]);
        assert_eq!(request(2, version, |writer| writer.raw(&body.concat())), Ok(expected));
    }
}

#[test]
fn a_flexible_response_ends_its_header_and_each_structure_with_tagged_fields() {
    let header = RequestHeader { api: Api::DeleteGroups, version: 2, correlation: 9, client: String::new() };
    let groups = [("ab".to_owned(), ErrorCode::NonEmptyGroup)];
    let frame = header.respond(|writer, _| group_admin::write_deleted(writer, &groups))[1..].concat();
    assert_eq!(frame, b"\0\0\0\x09\0\0\0\0\0\x02\x03ab\0\x44\0\0");
}

#[test]
fn only_api_versions_is_answered_in_a_version_that_is_not_offered() {
    assert_eq!(request(1, 13, |writer| writer), Err(WireError::Unsupported { key: 1, version: 13 }));
    assert_eq!(request(18, 99, |writer| writer), Ok(Request::ApiVersions));
    let body = |version| {
        let mut writer = Writer::default();
        write_api_versions(&mut writer, version);
        writer.finish()[1..].concat()
    };
    assert_eq!((&body(99)[..2], &body(99)[2..]), (&[0, 35][..], &body(0)[2..]));
}
