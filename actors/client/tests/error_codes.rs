//! Error codes, and the fallback for nodes that send none.

use millpond_client::ErrorCode;
use millpond_client::http::{ERROR_HEADER, ErrorDetails, HttpResponse, TAIL_CANCELLED, is_cancellation};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

fn response(status: u16, message: &'static str) -> HttpResponse {
    HttpResponse { status: status.try_into().unwrap(), headers: Default::default(), body: message.into() }
}

#[test]
fn the_wording_is_ignored_if_there_is_a_code() {
    for &code in ErrorCode::ALL {
        for details in [code.into(), ErrorDetails { code, position: Some((2, 5)), stored: Some(7) }] {
            let mut response = response(400, "3 records stored, limit of streams per shard");
            details.write(&mut response.headers);
            assert_eq!(ErrorDetails::read(&response), details);
        }
    }
    assert!(is_cancellation(&CloseFrame { code: TAIL_CANCELLED.into(), reason: "any wording".into() }));
}

#[test]
fn a_code_of_a_later_release_is_read_by_its_status() {
    let mut response = response(404, "no rule groups found");
    response.headers.insert(ERROR_HEADER, "later".parse().unwrap());
    assert_eq!(ErrorDetails::read(&response).code, ErrorCode::NotFound);
}

#[test]
fn the_messages_of_released_nodes_are_recognized() {
    for (status, message, code, position) in [
        (400, "parse error at line 2, col 5: syntax error", ErrorCode::QuerySyntax, Some((2, 5))),
        (400, "too many series", ErrorCode::BadRequest, None),
        (404, "no rule groups found\n", ErrorCode::NoRuleGroup, None),
        (404, "group does not exist\n", ErrorCode::NoRuleGroup, None),
        (404, "<html>", ErrorCode::NotFound, None),
    ] {
        assert_eq!(ErrorDetails::read(&response(status, message)), ErrorDetails { code, position, stored: None });
    }
}
