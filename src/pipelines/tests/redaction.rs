//! What a `redact` stage replaces, and what it leaves.

use super::*;

#[test]
fn built_in_redactions_replace_secrets() {
    let pipeline = pipeline(ALL);
    let (github, key) = (format!("ghp_{}", "a1".repeat(18)), format!("AKIA{}", "A1".repeat(8)));
    for (line, expected) in [
        ("4111111111111111", "#"),
        ("paid with 4111 1111 1111 1111 123, then 5555-5555-5555-4444.", "paid with # 123, then #."),
        ("order 2024 3782 822463 10005 card4111111111111111", "order 2024 # card#"),
        (r"a%204111111111111111 \n4111111111111111 c%3D4111111111111111", r"a%20# \n# c%3D#"),
        (
            r#"{"card":4111111111111111,"to":"x\nbob@example.com","n":"a: 4111111111111111"}"#,
            r##"{"card":"#","to":"x\n#","n":"a: #"}"##,
        ),
        ("<o'neil+a@mail.example.co.uk>, 'zoë@exämple.de'. u=bob%40example.com&x", "<#>, '#'. u=#&x"),
        (&format!("{github} {key} Bearer abcdefgh.12345678"), "# # Bearer #"),
        (
            "password=a,b;c&d)e}f\"g next=1 Password=x;User=y password= total=1",
            "password=# next=1 Password=#;User=y password= total=1",
        ),
        (
            "Authorization: Digest user=\"a\", response=\"b\"\r\nCookie: a=1; b=2\nHost: h",
            "Authorization: #\r\nCookie: #\nHost: h",
        ),
        (
            "dbPassword=a apiKey=b PGPASSWORD=c password1=d userPin=e spin=f",
            "dbPassword=# apiKey=# PGPASSWORD=# password1=# userPin=# spin=f",
        ),
        (
            "?u%5Bpassword%5D=a&u[password]=b&n=%3Fpassword%3Dc%26b",
            "?u%5Bpassword%5D=#&u[password]=#&n=%3Fpassword%3D#%26b",
        ),
        ("b=4111%201111%201111%201111&h=Bearer%20abcdefgh12345678", "b=#&h=Bearer%20#"),
        (
            r"{\x22password\x22:\x22a b\x22,\x22c\x22:\x224111111111111111\x22}",
            r"{\x22password\x22:\x22#\x22,\x22c\x22:\x22#\x22}",
        ),
        (r"pg:\/\/u:pw@db\/x mysql://u:a/b@h Basic Wlo6Wlo=", r"pg:\/\/u:#@db\/x mysql://u:#@h Basic #"),
        (
            "\x1b[3mpassword\x1b[0m\x1b[2m=\x1b[0mx \x1b[1;2ma@example.com",
            "\x1b[3mpassword\x1b[0m\x1b[2m=\x1b[0m# \x1b[1;2m#",
        ),
        ("run --password x <password>y z</password>", "run --password # <password>#</password>"),
        (&"MIIEvQIBADANBgk+".repeat(4), "#"),
        (
            "Basic dXNlcjpwYXNz postgres://app:p@ss@db/x eyJhbGciOiJIUzI1NiJ9.e30.c2ln",
            "Basic # postgres://app:#@db/x #",
        ),
        ("a -----BEGIN RSA PRIVATE KEY-----\nMII+/\n-----END RSA PRIVATE KEY----- b", "a # b"),
        (r#"Password: x1 db_password="a \" b" ?api-key=k&a=1"#, r##"Password: # db_password="#" ?api-key=#&a=1"##),
        (
            r#"{"password": 12,"body":"{\"password\":\"x y\"}","api_key":["a","b"]}"#,
            r##"{"password": "#","body":"{\"password\":\"#\"}","api_key":"#"}"##,
        ),
    ] {
        assert_eq!(redacted(&pipeline, line), expected);
    }
}

#[test]
fn built_in_redactions_keep_what_only_looks_like_a_secret() {
    let pipeline = pipeline(ALL);
    for line in [
        "4111111111111112 1700000000000000006 20261227113000 0.4111111111111111 41111111111111110000",
        "trace=ab4111111111111111cdef01234567 4111111111111111abcdef",
        r#"{"code":"\n@app.route"}"#,
        "user@1000.service icon@2x.png pkg@1.2.3 @handle root@localhost 100%400",
        "Basic authentication failed, Bearer token missing, task-runner-0123456789-0123456789-0123456789",
        "lodash@4.17.21.tgz git@github.com:a/b.git http://host:8080?mail=a@b Basic auth/oauth2",
        "password.go:42: POST /reset-password: 200 sk-learn-model-training-pipeline-v2-production-job",
        "http://host:8080/a passwordless=true the password is wrong",
    ] {
        assert_eq!(redacted(&pipeline, line), line);
    }
}

#[test]
fn a_secret_is_also_replaced_in_the_fields_and_labels_that_were_extracted_from_its_line() {
    let stages = r"{kind='logql', query='| logfmt'}, {kind='labels', names=['pin']},
        {kind='redact', patterns=['pin=(?P<secret>\d+)'], builtin=['email'], fields=['token'], with='*'}";
    let output = run(stages, &["pin=4321 note=was-4321"], &[("a@example.com", "1"), ("auth.Token", "t")]);
    assert!(
        shown(&output)[0].starts_with(r#"{app="shop", pin="*", service_name="shop"} pin=* "#),
        "{:?}",
        shown(&output)
    );
    assert!(shown(&output)[0].ends_with("| _*=1 auth.Token=* note=was-*"), "{:?}", shown(&output));
    assert_eq!(output.1.redacted, 1);
}

#[test]
fn the_value_of_a_secret_field_is_replaced_in_a_line_that_does_not_name_it() {
    let output = run(ALL, &["ann,pw1,pw12"], &[("password", "pw1")]);
    assert!(shown(&output)[0].ends_with("} ann,[REDACTED],pw12 | password=[REDACTED]"), "{:?}", shown(&output));
}

#[test]
fn redaction_finds_keys_in_every_spelling_and_keeps_the_text_around_a_secret() {
    let pipeline = pipeline("{kind='redact', builtin=['email', 'card'], fields=['password', '密码', 'пароль']}");
    for (line, expected) in [
        ("发送失败，收件人：zhang@example.com，订单88123", "发送失败，收件人：#，订单88123"),
        ("已向123@qq.com发送，张三@例子.中国。ann@example.jp様", "已向#发送，#。#様"),
        (r#"改密码：{"password": "x"} password=a，b"#, "改密码：# password=#"),
        ("<NewPassword password='x'> </NewPassword> 密码=a，b", "<NewPassword password='#'> </NewPassword> 密码=#"),
        ("«иван1@почта.рф»", "«#»"),
        (r"\u5361\uff14111111111111111\u3002", r"\u5361#\u3002"),
        ("4111\u{a0}1111\u{a0}1111\u{a0}1111, password\u{a0}: a1", "#, password\u{a0}: #"),
        ("to taro山田@example.jp", "to #"),
        ("卡号４１１１－１１１１　１１１１ 1111，订单１２", "卡号#，订单１２"),
        ("登录失败，密码：a1，请重试", "登录失败，密码：#，请重试"),
        (r#"url.Values{"password":[]string{"a", "b"}, "n":1}"#, r#"url.Values{"password":#, "n":1}"#),
        (r#"T{Password:map[string]interface {}{"a":"x y"}, N:1}"#, "T{Password:#, N:1}"),
        (r#"M{"password":main.Key{A:"x y"}, "n":1}"#, r#"M{"password":#, "n":1}"#),
        (r#"a:2:{s:8:"password";s:3:"a"b";s:1:"n";i:1;}"#, r##"a:2:{s:8:"password";s:3:"#";s:1:"n";i:1;}"##),
        ("[password:C:private] => a b\n[n] => 1", "[password:C:private] => #\n[n] => 1"),
        ("[password] => Array\n  (\n   [0] => a\n  )\n[n] => 1", "[password] => #\n[n] => 1"),
        ("[\"password\":protected]=>\n  string(3) \"a b\"\n}", "[\"password\":protected]=>\n  string(3) \"#\"\n}"),
        ("[\"password\"]=>\n  array(1) {\n  int(7)\n  }\n}", "[\"password\"]=>\n  #\n}"),
        ("'password' => \n  array (\n    'a' => 'x)',\n  ),\n 'n' => 1", "'password' => \n  #,\n 'n' => 1"),
        ("'password' => \n  (object) array(\n    'a' => 'x',\n  ),", "'password' => \n  #,"),
        ("'password' => \n  \\Key::__set_state(array(\n    'a' => 'x',\n  )),", "'password' => \n  #,"),
        (
            "SET `password` = 'x y', `u`.`password`=N'x y' -- no `password`: a",
            "SET `password` = '#', `u`.`password`=N'#' -- no `password`: a",
        ),
        (r#"Object {"password": Array [String("x y")], "n": 1}"#, r#"Object {"password": #, "n": 1}"#),
        (r#"in {"password"=>#<A::B {"k"=>"x>", "l"=>#<C>} ok: false>, "n"=>1}"#, r#"in {"password"=>#, "n"=>1}"#),
        ("│ password │ 'x y' │\n│ password │ user │", "│ password │ '#' │\n│ password │ user │"),
        ("│ password │   │ \u{1b}[32m\"it's\"\u{1b}[39m │", "│ password │   │ \u{1b}[32m\"#\"\u{1b}[39m │"),
        ("ALTER ROLE a PASSWORD 'x y' LOGIN", "ALTER ROLE a PASSWORD '#' LOGIN"),
        ("Map(password -> x1, n -> 1) /password -> 200", "Map(password -> # n -> 1) /password -> 200"),
        ("set password = 'it''s x' where a = ''", "set password = '#' where a = ''"),
        ("password=a1，请重试 password: a1；user=ann 密码=a1。", "password=#，请重试 password: #；user=ann 密码=#。"),
        (r"password=a1\uff0c\u8bf7", r"password=#\uff0c\u8bf7"),
        (
            r#"{"\u5bc6\u7801": "x","\u041F\u0430\u0440\u043e\u043b\u044c":"y"}"#,
            r##"{"\u5bc6\u7801": "#","\u041F\u0430\u0440\u043e\u043b\u044c":"#"}"##,
        ),
        (
            r#"\\\"password\\\":\\\"x y\\\" &quot;password&quot;:&quot;x y&quot;"#,
            r##"\\\"password\\\":\\\"#\\\" &quot;password&quot;:&quot;#&quot;"##,
        ),
        (
            "<a:Password Type='t'>x y</a:Password><password />b</c>",
            "<a:Password Type='t'>#</a:Password><password />b</c>",
        ),
        ("<password><![CDATA[x<y]]></password>", "<password><![CDATA[#]]></password>"),
        ("blk_-4111111111111111 dd.trace_id=4111111111111111", "blk_-4111111111111111 dd.trace_id=4111111111111111"),
        ("card_id=4111111111111111 trace_id= 4111111111111111", "card_id=# trace_id= #"),
    ] {
        assert_eq!(redacted(&pipeline, line), expected);
    }
}

#[test]
fn redaction_keeps_the_service_the_level_ids_and_exempt_fields() {
    let (stage, card) =
        ("{kind='redact', builtin=['card'], fields=['password'], exempt=['order_no'], with='#'}", "4111111111111111");
    let fields = [("level", "error"), ("word", "error"), ("spanId", card), ("order.no", card), ("n", card)];
    let expected = format!(
        r#"{{app="shop", service_name="shop"}} password: # password: # | level=error word=# spanId={card} order.no={card} n=# detected_level=error"#
    );
    assert_eq!(shown(&run(stage, &["password: shop password: error"], &fields)), [expected]);
    assert_eq!([stage, ALL].map(|stages| pipeline(stages).new_key()), [Some("exempt"), None]);
}

#[test]
fn an_exempt_name_with_punctuation_also_covers_the_field_that_a_parser_extracts() {
    let stages = "{kind='logql', query='| json'}, {kind='redact', builtin=['card'], exempt=['订单(号)'], with='#'}";
    let output = shown(&run(stages, &[r#"{"订单(号)":"4111111111111111","n":"5555555555554444"}"#], &[])).concat();
    assert!(output.contains(" 订单（号）=4111111111111111") && output.contains(" n=#"), "{output}");
}

#[test]
fn an_xml_element_loses_its_nested_text_and_attributes_however_it_is_escaped() {
    let pipeline = pipeline("{kind='redact', fields=['password', 'pin', '密码']}");
    let entities = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;");
    let json = |text: &str| {
        let document = serde_json::json!({"body": text, "next": "</a>"}).to_string();
        document.replace('<', r"\u003c").replace('>', r"\u003e").replace('&', r"\u0026")
    };
    for xml in [
        "<password><value>#</value></password><user>ann</user>",
        "<a:pin> <old>#</old> <none/> <new v='#'>#</new> </a:pin> done",
        r##"<password type="text" value="#"/><user value="ann"/>"##,
        "<pin><pin>#</pin>#</pin><新密码>#</新密码>",
        "<password><v><![CDATA[#]]></v></password><a>b</a>",
        "<password><value>#</val",
        "usage: login <password> <host> now",
        "usage: login <password> failed with <code>401</code>",
        "<pin>#<a>#</pin><user>ann</user>",
        "<name>db.password</name> <value><string>#</string></value><name>user</name><value>ann</value>",
        "<key>pin</key><string>#</string><name>password</name><user>ann</user>",
        "<p><name>password</name><description>a <b>b</b></description><final/><value>#</value></p>",
        "<p><name>password</name></p><p><value>ann</value></p>",
        r#"<void method="put"> <string>password</string> <string>#</string></void><string>ann</string>"#,
        r#"<void method="put"><string>pin</string><int>#</int></void><void method="put"><int>1</int><string>pin</string></void>"#,
        r#"<void property="password"><string>#</string></void><string>password</string><string>ann</string>"#,
        r##"<add value="#" key="password"/><add value="ann" key="user"/><input type='text' name='pin' value='#'>"##,
        r#"<entry key="db.password">#</entry><entry key="user">ann</entry>"#,
        r##"<add key="Password" value="#"/><property name='pin'><value>#</value></property>"##,
        r#"<testcase name="test_password_reset" time="1">failed</testcase><bean name="password" class="a"/>"#,
        r#"<form><input name="password"><button>Go</button></form>"#,
    ] {
        let spellings = |xml: &str| {
            let escaped = entities(xml).replace('>', "&gt;");
            [xml.to_owned(), entities(xml), entities(&escaped), json(xml), json(&escaped), escaped]
        };
        for secret in ["x", "a b>c", "a&lt;b", "a<b"] {
            assert_eq!(spellings(&xml.replace('#', secret)).map(|line| redacted(&pipeline, &line)), spellings(xml));
        }
    }
    for line in [r"\\u003Cpin\\u003E#\\u003C/pin\\u003E", "%3Cpin%3E#%3C%2Fpin%3E", "<pin> &lt;pin>#&lt;/pin>"] {
        assert_eq!(redacted(&pipeline, &line.replace('#', "x")), line);
    }
}

#[test]
fn a_secret_is_found_among_the_escapes_of_java_and_perl() {
    let redact = pipeline("{kind='redact', builtin=['email', 'token'], fields=['password', '密码']}");
    for (line, expected) in [
        (r"db.url=jdbc\:mysql\://bob\:Sec23retA@h/db", r"db.url=jdbc\:mysql\://bob\:#@h/db"),
        (r"db.url=jdbc\:mysql\://h/db?password\=Sec23retA&a\=1", r"db.url=jdbc\:mysql\://h/db?password\=#&a\=1"),
        (r#""\x{8bf7} zs\@example.com""#, r#""\x{8bf7} #""#),
        (r#""\x{5bc6}\x{7801}" => 'Sec31retA', \x{ \x{110000}"#, r#""\x{5bc6}\x{7801}" => '#', \x{ \x{110000}"#),
        ("[Map Entries] { [ 'password', 'Sec4retA' ] }", "[Map Entries] { [ 'password', '#' ] }"),
    ] {
        assert_eq!(redacted(&redact, line), expected);
    }
}

#[test]
fn a_long_line_of_unclosed_elements_is_kept() {
    let pipeline = pipeline(ALL);
    for piece in ["<pin>", "<pin ", "<pin/>", "&lt;pin><pin>", "<void method='put'><string>password</string>"] {
        let line = format!(r#"{{"a":"{}"}}"#, piece.repeat(limits::LINE_BYTES_MAX / (piece.len() + 3)));
        assert!(redacted(&pipeline, &line) == line, "{piece}");
    }
}

#[test]
fn an_address_takes_the_name_of_a_person_but_not_the_sentence() {
    let pipeline = pipeline(ALL);
    for (line, expected) in [
        ("张三123@example.com", "#"),
        ("收件人：张三123@example.com，订单1", "收件人：#，订单1"),
        ("发送给<张三abc@example.com>失败", "发送给<#>失败"),
        (r#"["\u5f20\u4e09123@example.com","\u5f20@example.com","zo\u00eb@example.com"]"#, r##"["#","#","#"]"##),
        ("发送给ann@example.com 用户88123456@qq.com", "发送给# 用户#"),
        ("邮件已经发送给123@example.com", "邮件已经发送给#"),
    ] {
        assert_eq!(redacted(&pipeline, line), expected);
    }
}

#[test]
fn escaped_spellings_do_not_count_towards_the_size_limit_of_keys() {
    for (letter, escape, length) in [("я", r"\u044f", 60), ("密", r"\u5bc6", 60), ("a", "a", 200)] {
        let keys: Vec<_> =
            (0..limits::REDACTION_PATTERNS_MAX).map(|n| format!("{n}{}", letter.repeat(length))).collect();
        let pipeline = pipeline(&format!("{{kind='redact', fields={keys:?}}}"));
        for key in [keys[7].clone(), keys[7].replace(letter, escape)] {
            assert_eq!(redacted(&pipeline, &format!("{key}=x")), format!("{key}=#"));
        }
    }
}

#[test]
fn a_key_outside_ascii_is_redacted_and_its_neighbours_stay() {
    let stage = "{kind='redact', fields=['密码', 'gr__e', '𠮷'], with='#'}";
    let pipeline = pipeline(stage);
    for line in [
        r##"{"用户":"ann","密码":"#","密码确认":"#"}"##,
        r##"{"\u7528\u6237":"ann","\u5bc6\u7801\u786e\u8ba4":"#","\ud842\udfb7":"#"}"##,
        "用户=ann 密码=# 新密码=# 密码hash=#",
        "用户：ann，密码：#，密码错误：请重试",
    ] {
        assert_eq!(redacted(&pipeline, &line.replace('#', "x1")), line);
    }
    let output = shown(&run(stage, &["ann,x1,180"], &[("用户", "ann"), ("密码", "x1"), ("größe", "180")]));
    assert!(output[0].ends_with("ann,#,# | 用户=ann 密码=# größe=#"), "{output:?}");
}

#[test]
fn the_fields_of_an_access_log_do_not_keep_what_a_pattern_removes_from_its_line() {
    let line = r#"192.0.2.1 - - [15/Jan/2027:08:00:00 +0000] "GET /reset/k7 HTTP/1.1" 200 5"#;
    for (pattern, expected) in [(r"GET /reset/\w+", "client=192.0.2.1 path=#"), (r"^\S+ -", "client=# path=/reset/k7")]
    {
        let stage = format!("{{kind='redact', patterns=['{pattern}'], with='#'}}");
        let output = shown(&run(&stage, &[line], &[("client", "192.0.2.1"), ("path", "/reset/k7")]));
        assert!(output[0].ends_with(expected), "{output:?}");
    }
}

#[test]
fn random_ids_pass_for_cards_only_without_their_context() {
    let pipeline = pipeline("{kind='redact', builtin=['card'], exempt=['order']}");
    let hits = |line: &str, field: Option<&str>| -> u64 {
        let hit = |n: u32| {
            let id = (xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()) >> 1).to_string();
            let input = stream(&[&line.replace('#', &id)], field.map(|name| (name, id.as_str())).as_slice());
            pipeline.apply(&input, &BOUNDS).unwrap().1.redacted
        };
        (0..10_000).map(hit).sum()
    };
    for line in [
        "Receiving block blk_# and blk_-#_1001 in /data/subdir5/blk_#.meta",
        "[dd.trace_id=# dd.span_id=#] x-datadog-parent-id: #",
        r##"{"traceId":#,"dd":{"trace_id": "#"},"log":"{\"span_id\":\"#\"}"}"##,
    ] {
        assert_eq!(hits(line, None), 0, "{line}");
    }
    assert_eq!(["dd.trace_id", "BlockId", "order"].map(|name| hits("paid", Some(name))), [0; 3]);
    assert_eq!([hits("#", None), hits("paid", Some("number"))], [414; 2]);
}

#[test]
fn the_most_redactions_that_each_change_a_copied_value_end() {
    let redactions = ", {kind='redact', patterns=['a'], with='a'}".repeat(limits::PIPELINE_STAGES_MAX - 1);
    let stages = format!("{{kind='logql', query='| label_format x=user'}}{redactions}");
    assert!(shown(&run(&stages, &["m"], &[("user", "a")]))[0].ends_with("m | x=a"));
}

#[test]
fn a_secret_that_the_message_repeats_leaves_a_raw_record_too() {
    let line = r#"{"msg":"login with hunter2222 failed","password":"hunter2222"}"#;
    for query in ["| decolorize", "| json", "| json | line_format `{{.msg}}` | drop password"] {
        let shown = shown(&run(&format!("{{kind='logql', query='{query}'}}, {ALL}"), &[line], &[])).concat();
        assert!(shown.contains("login with [REDACTED] failed") && !shown.contains("hunter"), "{query}: {shown}");
    }
}

#[test]
fn a_parsed_field_that_equals_a_secret_by_chance_stays() {
    for (parser, line) in [("logfmt", "token_count=@ retries=@"), ("json", r#"{"token_count": @, "retries": @}"#)] {
        for number in ["1", "1500"] {
            let query = format!("{{kind='logql', query='| {parser} | label_format copy=\"{{{{.token_count}}}}\"'}}");
            let stages = format!("{query}, {{kind='redact', fields=['token'], with='#'}}");
            let shown = shown(&run(&stages, &[&line.replace('@', number)], &[])).concat();
            let fields = shown.split_once(" |").unwrap().1;
            assert!(fields.contains(&format!(" retries={number}")) && fields.contains(" copy=#"), "{shown}");
        }
    }
}

#[test]
fn a_label_of_the_sender_is_not_changed_because_it_equals_a_short_secret_or_a_secret_field() {
    let mut sent = stream(&["pin=1 password=prod"], &[("cookie_domain", "web-01.prod")]);
    sent[0].labels = Labels::new([
        ("cluster", "prod-eu-west"),
        ("env", "prod"),
        ("host", "web-01.prod"),
        ("service_name", "s"),
        ("shard", "1"),
    ]);
    assert_eq!(pipeline(ALL).apply(&sent, &BOUNDS).unwrap().0[0].labels, sent[0].labels);
}

#[test]
fn a_short_secret_that_was_captured_and_dropped_leaves_the_line() {
    let redact = "{kind='redact', fields=['pin'], with='#'}";
    for (query, line, expected) in [
        ("| pattern `is <pin> <_>` | drop pin", "is 737 for 17370", "is # for 17370"),
        ("| logfmt | drop pin", "pin=7 tries=7", "pin=# tries=7"),
    ] {
        let output = run(&format!("{{kind='logql', query='{query}'}}, {redact}"), &[line], &[]);
        assert_eq!(only_line(&output), Some(expected), "{query}");
    }
}

#[test]
fn a_secret_in_a_list_or_in_the_debug_output_of_a_program_is_replaced_whole() {
    for (line, expected) in [
        ("{'password': b'a b'}", "{'password': b'#'}"),
        (r#"password: Some("a b") x"#, r##"password: Some("#") x"##),
        ("password=[a, b] x", "password=# x"),
        ("S[password=T[type=a, value=b], x=1]", "S[password=#, x=1]"),
        (r#"password: Some(T { a: "b", c: 1 }), x: 1"#, "password: #, x: 1"),
        ("{ password: Set(2) { 'a', 'b' }, x: 1 }", "{ password: #, x: 1 }"),
        (r"{ password: T { 'a' } } --password 'a'\''b' x", "{ password: # } --password '#' x"),
        ("{ password: Uint8Array(2) [ 1, 2 ] }", "{ password: # }"),
        ("{ password: [Object: null prototype] { v: 'a' } }", "{ password: # }"),
        ("{'password': namespace(a='b', c='d'), 'x': 1}", "{'password': #, 'x': 1}"),
        (
            "password={'a', 'b'} password=(1, 'a') password: bless( {'a' => 1}, 'T' ) x",
            "password=# password=# password: # x",
        ),
        (&format!("password=[{0}, {0}] password=['{0}', '{0}'] x", "a".repeat(300)), "password=# password=# x"),
        ("{\n  password: [\n    'a',\n    'b'\n  ],\n  x: 1\n}", "{\n  password: #,\n  x: 1\n}"),
        ("password=a(b, x=1 password=a[b=c],d x password=a( y", "password=# x=1 password=# x password=# y"),
        (&format!("password: Some(\n    [\n{}    ],\n) x", "        1,\n".repeat(99)), "password: # x"),
        (r#"E('{\'password\': \'a\\\'b c\', \'x\': "O\'N"}')"#, r##"E('{\'password\': \'#\', \'x\': "O\'N"}')"##),
        (r#"{"m":"E('password=\\'a b\\' x')"}"#, r#"{"m":"E('password=\\'#\\' x')"}"#),
        (
            "?password%5B%5D=a&password[0]=b&u[password][first]=c&x=1",
            "?password%5B%5D=#&password[0]=#&u[password][first]=#&x=1",
        ),
        (r#"x '--password=a b'"'"'c d' y '--password=a -v'"#, "x '--password=#' y '--password=# -v'"),
        (
            "bad password: { at 3\n\tat a.B(B.java:1) password: (1, 2] x",
            "bad password: # at 3\n\tat a.B(B.java:1) password: # 2] x",
        ),
        ("L[password=[C@4916, host=a] U(password=(a, b=c)", "L[password=# host=a] U(password=# b=c)"),
        ("password=['a', 'b c", "password=#"),
        ("password=&{a b} password=T [A=b, C=d] x", "password=# password=# x"),
        (
            &(0..10_000).map(|n| format!("password=({n} ")).collect::<String>(),
            &format!("{}password=#", "password=# ".repeat(16)),
        ),
        ("Cookie: {a=1}; sid=b", "Cookie: #"),
        ("password=Ab(c=d)ef x", "password=# x"),
        (
            r#"{"m": "Enter password: ", "a": "password='b", "c": 1}"#,
            r#"{"m": "Enter password: ", "a": "password='#", "c": 1}"#,
        ),
        ("{ password: { a: 'b}' }, x: 1 } password={'a': 'b', 'c': 'd'} x", "{ password: #, x: 1 } password=# x"),
        (
            "password: T { a: 1 } password=T(a='b)', c=2) password: Some([1, 2]) x",
            "password: # password=# password: # x",
        ),
        (r#"{"m":"password={a: 1","x":1}"#, r#"{"m":"password=#","x":1}"#),
        ("password={a x=1 password: Wrong (code=5)", "password=# x=1 password: # (code=5)"),
        ("[\n  '--password',\n  'a'\n]", "[\n  '--password',\n  '#'\n]"),
        (
            r#"b'{"password": "a\\"b"}' \x22password\x22:\x22a\x5C\x22b\x22"#,
            r##"b'{"password": "#"}' \x22password\x22:\x22#\x22"##,
        ),
        (r#"form-data; name="password"\r\n\r\na b\r\n--x"#, r#"form-data; name="password"\r\n\r\n#\r\n--x"#),
        (
            r"form-data; name=\x22password\x22\x0D\x0A\x0D\x0Aa\x0D\x0A",
            r"form-data; name=\x22password\x22\x0D\x0A\x0D\x0A#\x0D\x0A",
        ),
        ("?next=bob%2540example.com&x", "?next=#&x"),
        ("password=[a x=1", "password=# x=1"),
        (r#"{"m":"password=b"}"#, r#"{"m":"password=#"}"#),
    ] {
        assert_eq!(redacted(&pipeline(ALL), line), expected);
    }
}

#[test]
fn a_secret_that_is_printed_over_several_lines_is_replaced_whole() {
    for (line, expected) in [
        ("{'Authorization': 'Bearer '\n   \"it's \"\n   'b',\n 'x': 1}", "{'Authorization': '#',\n 'x': 1}"),
        ("{\n  password: 'a\\n' +\n    'b',\n  x: 'y'\n}", "{\n  password: '#',\n  x: 'y'\n}"),
        (r#"{"m":"{'password': 'a '\n    'b'}"}"#, r#"{"m":"{'password': '#'}"}"#),
        ("'password': 'a'\n 'x': 'y' --password 'a' 'b'", "'password': '#'\n 'x': 'y' --password '#' 'b'"),
        ("{ password: [ \x1b[32m'a'\x1b[39m ], x: 1 }", "{ password: #, x: 1 }"),
        ("w-1  | {'password': 'a '\nw-1  |              'b'}", "w-1  | {'password': '#'}"),
        ("{'password': 'a '\n2026-12-21T20:00:00.000000000Z    'b'}", "{'password': '#'}"),
        ("password: `a\\n` +\n  'b' +\n  `c`,", "password: `#`,"),
        ("password: \x1b[32m'a'\x1b[39m +\n  \x1b[32m'b'\x1b[39m,", "password: \x1b[32m'#'\x1b[39m,"),
        ("[('password',\n  'a '\n  'b')]", "[('password',\n  '#')]"),
    ] {
        assert_eq!(redacted(&pipeline(ALL), line), expected);
    }
}

#[test]
fn a_secret_is_found_in_a_cell_of_csv_a_list_of_arguments_and_typographic_quotes() {
    let redact = pipeline("{kind='redact', fields=['password', '密码']}");
    for template in [
        r#"bob,"{""password"": ""@"", ""a"": 1}""#,
        r#"bob,"<a password=""@""/>""#,
        r#"password="" user="ann" password="@""#,
        r#"{"password":"","a":"b","arg":"--password","next":"c","argv":["--password","@"]}"#,
        "Command '['mysql', '--password', '@', '--password', '--verbose']' failed",
        "[('password', '@'), (b'password', b'@')] in ['password', 'email']",
        r#"("password", "@") ('password', 'email', 'name') ['-password', '@'] { password: `@` }"#,
        "password=\"\": rejected\nuser=\"\" password=\"\"|user=\"\" 密码【错误】 `password` is `unset`",
        "密码为'@' {'password': ('@')} { password: <Buffer @> }",
        "{'password': u'@'} password=“@” 密码为：「@」 密码【@】",
    ] {
        assert_eq!(redacted(&redact, &template.replace('@', "correct horse")), template.replace('@', "#"));
    }
    for template in [
        "[java, --password, @] -password @ 密码是@，好",
        "give --user, --password, or --token",
        "Auth -password reset failed, 密码为8位，密码是MD5加密",
        "【账号】ann【密码】@【状态】ok user[ann] password[@] 密码[@] password [@] ok",
        "密码 [@] password[@]: expired 【登录密码】@ 密码(明文)=@ 密码（明文）：@",
        "【修改密码】userId=12345 passwords[0] PasswordService [main] reset-password[4711]: done",
        r#"["密码为@"] 密码は@です 密码는 @"#,
        r#"{"a":"\u5bc6\u7801\u4e3a@\uff0c\u597d","b":"password\uff1d@","c":"\u3010\u5bc6\u7801\u3011@"}"#,
        "密码为@,userId=42 /?%E5%AF%86%E7%A0%81=@&a=1",
    ] {
        assert_eq!(redacted(&redact, &template.replace('@', "hunter2")), template.replace('@', "#"));
    }
    assert_eq!(
        redacted(&redact, "password=`a`b password=`c user=bob cmd=`ls`"),
        "password=# password=# user=bob cmd=`ls`"
    );
    assert_eq!(redacted(&redact, "密码为[abcd]，密码为@abc，[--password, a,b]"), "密码为#，密码为#，[--password, #]");
    assert_eq!(redacted(&redact, "password=“a”b x"), "password=# x");
    let row = run(ALL, &[r#"bob,"hun""ter""#], &[("password", r#"hun"ter"#)]);
    assert_eq!(only_line(&row), Some(r#"bob,"[REDACTED]""#));
}

#[test]
fn escaped_text_outside_ascii_hides_no_secret() {
    let redact = pipeline("{kind='redact', builtin=['card', 'email'], fields=['密码']}");
    for (template, secret) in [
        (r#"{"a":"\u5361\u53f7~","b":"\ud638~"} ?q=%E5%8F%B7~&gbk=%BA%C5~"#, "4111111111111111"),
        (r#"{"a":"\u7ed9~\u4e86"}"#, r"m\u00fcller@\u043f\u0440.\u0440\u0444"),
        (r#"{"a":"\\u7ed9~"}"#, r"m\\u00fcller@example.de"),
        (r#"{"a":"<~>"}"#, r"\\u5f20@example.de"),
        ("?q=%E7%BB%99~&a=1", "ivan%40%D0%BF%D1%80.%D1%80%D1%84"),
        (r"{\x22\xE5\xAF\x86\xE7\xA0\x81\x22: \x22~\x22, \x22\x5Cu5bc6\x5Cu7801\x22: \x22~\x22}", "hunter2"),
    ] {
        assert_eq!(redacted(&redact, &template.replace('~', secret)), template.replace('~', "#"));
    }
}

#[test]
fn a_value_is_replaced_if_another_member_or_element_has_its_secret_name() {
    let pipeline = pipeline("{kind='redact', fields=['password', 'cookie', '密码']}");
    for line in [
        r##"[{"name":"DB_HOST","value":"db"},{"name":"DB_PASSWORD","value":"#"},{"name":"N","value":"1"}]"##,
        r##"[{"name":"DB_PASSWORD","valueFrom":{"key":"a"}},{"value":"kept","name":"N"}]"##,
        r##"[{"value":"kept","path":"user"},{"value":"#","msg":"Invalid value (short)","path":"password"}]"##,
        r##"{"field":"user.password","oldValue":"#","newValue":"#","by":{"value":"ann"}}"##,
        r##"{"Name":"/prod/db/password","Type":"SecureString","Value":"#"}"##,
        r##"{"body":"{\"name\":\"\u5bc6\u7801\",\"value\":\"#\"}"}"##,
        "{\n  name: 'Cookie',\n  value: '#'\n}",
        "name=host value=db name=password value=# name=port value=1",
        "{Name:DB_PASSWORD Value:# ValueFrom:nil}",
        "[\n  'Host',\n  'shop:80',\n  'Cookie',\n  '#',\n  'Accept',\n  '*/*'\n]",
        "rawHeaders: [\n  'Host',\n  'shop',\n  'Cookie',\n  '#',\n  'Accept',\n  '*/*'\n]",
        r##"{"entries":[["user","ann"],["user[password]","#"]]}"##,
        "form [\n  [\n    \"password\",\n    \"#\"\n  ]\n]",
        r##"{"value":"#","msg":"Invalid value: needs 1) a digit","path":"users[0].password"}"##,
        "{ value: '#', msg: 'Invalid value: short', param: 'password' }",
        r##"{"old_value":"#","field":"Database Password","new_value":"#"}"##,
        r##"{"ParameterKey":"ConnectionStrings:Password","ParameterValue":"#"}"##,
        r##"body {"user[name]":"ann","user[password]":"#"} {'u[password][0]': '#'}"##,
        "- name: \"USER\"\n  value: \"ann\"\n- name: \"PASSWORD\"\n  value: \"#\"",
        r#"[{"name":"cookie-service","order_value":1},{"username":"cookie_monster","value":2}]"#,
        r#"[["/api/cookie","/api/orders","/"],["id","password","address1"]] ["cookie","eu-west-1"]"#,
        r#"{"required":["email","password","user.name"],"path":"/reset-password","value":"kept"}"#,
        r##"p {"Name":"\/prod\/password","Value":"#"} {"name":"Password confirmation","value":"#"}"##,
        "[[b'cookie', b'#'], [b'host', b'shop']]",
        "(\n  [name] => password\n  [value] => #\n)",
        r#"{"name":"password is wrong!","value":"kept"} "ann","password","2026-12-21""#,
    ] {
        for secret in ["x", "Tr0ub4dor"] {
            assert_eq!(redacted(&pipeline, &line.replace('#', secret)), line);
        }
    }
    for (line, expected) in [
        ("H[name=Cookie, value=a=1; id=2] next", "H[name=Cookie, value=#] next"),
        ("[V[value=x, name=password], V[value=1, name=n]]", "[V[value=# name=password], V[value=1, name=n]]"),
        ("got [['set-cookie', ['a=1', 'b=2']]]", "got [['set-cookie', #]]"),
    ] {
        assert_eq!(redacted(&pipeline, line), expected);
    }
    let fields = [("name", "password-service"), ("order_value", "12"), ("req.rawHeaders", r#"["A","b","Cookie","c"]"#)];
    let kept = r#"paid 12 | name=password-service order_value=12 req.rawHeaders=["A","b","Cookie","[REDACTED]"]"#;
    let output = shown(&run(ALL, &["paid 12"], &fields)).concat();
    assert!(output.ends_with(kept), "{output}");
    let fields = [("env.name", "DB_PASSWORD"), ("env.value", "pw1"), ("value", "7")];
    for stages in [ALL, &format!("{{kind='logql', query='| drop env_name'}}, {ALL}")] {
        let output = shown(&run(stages, &["set pw1"], &fields)).concat();
        assert!(!output.contains("pw1") && output.ends_with(" value=7"), "{output}");
    }
}

#[test]
fn secrets_are_replaced_in_the_notations_of_go_gson_erlang_and_clojure() {
    for (line, expected) in [
        ("mysql://root:P@ss#1@db/x postgres://a:2024/b@db", "mysql://root:#@db/x postgres://a:#@db"),
        ("mysql://db:3306/x?user=a@b http://h:80/@a/b", "mysql://db:3306/x?user=a@b http://h:80/@a/b"),
        ("jdbc:oracle:thin:scott/tiger@//db a:pw@unix(/s)/x", "jdbc:oracle:thin:scott/#@//db a:#@unix(/s)/x"),
        ("open root:pw@(db:3306)/shop", "open root:#@(db:3306)/shop"),
        ("smtp://me@srv:pw@mail:587 pg://db/x?password=pw&a=1", "smtp://me@srv:#@mail:587 pg://db/x?password=#&a=1"),
        (
            "sqlserver://db:1433;user=a@b mysql://a:1,b:2/x?user=a@b",
            "sqlserver://db:1433;user=a@b mysql://a:1,b:2/x?user=a@b",
        ),
        (
            "<a>redis://db:6379/0</a>a@b oracle:thin:c##a/pw@db,a@b",
            "<a>redis://db:6379/0</a>a@b oracle:thin:c##a/#@db,a@b",
        ),
        (r"pg://db?a=1\u0026sslpwd=pw ms://db;PWD={p;w};a", r"pg://db?a=1\u0026sslpwd=# ms://db;PWD=#;a"),
        ("UID%3Da%3BPWD%3Dpw mysql://a:p w@db/x ; PWD=/root", "UID%3Da%3BPWD%3D# mysql://a:#@db/x ; PWD=/root"),
        ("smtp://a:123,x=y@mail ftp://a:1;b/c@host", "smtp://a:#@mail ftp://a:#@host"),
        ("10001:pw@tcp(db) dsn=7:pw@tcp(db)", "10001:#@tcp(db) dsn=7:#@tcp(db)"),
        ("dial app:a@b/c@tcp(db:3306)/x, then root@tcp(db)/x", "dial app:#@tcp(db:3306)/x, then root@tcp(db)/x"),
        (
            "[13:10:01]连接失败，app:/a==@tcp(db)/x 13:10:01Z|dsn=root@tcp(db)",
            "[13:10:01]连接失败，app:#@tcp(db)/x 13:10:01Z|dsn=root@tcp(db)",
        ),
        (
            r#"[{<<"password">>,<<"a"/utf8>>},{"password","b"}] {:password, "c"}"#,
            r##"[{<<"password">>,<<"#"/utf8>>},{"password","#"}] {:password, "#"}"##,
        ),
        (
            r#"#{<<"password">> => <<"a">>} {"password", "user", "id"}"#,
            r##"#{<<"password">> => <<"#">>} {"password", "user", "id"}"##,
        ),
        (
            r#"{:db/password "a", :password 12 :x 1} {"password" "b"}"#,
            r##"{:db/password "#", :password # :x 1} {"password" "#"}"##,
        ),
        (
            "code:1045,order:A17 mysql://app:p|wä@tcp(db) app:p:w@tcp(db)",
            "code:1045,order:A17 mysql://app:#@tcp(db) app:#@tcp(db)",
        ),
        (r"?u\u003da\u0026password\u003db\u0026c\u003d1", r"?u\u003da\u0026password\u003d#\u0026c\u003d1"),
        (r"pg://app:a\u003d\u003d@db/x app:a\u0026b@tcp(db)", "pg://app:#@db/x app:#@tcp(db)"),
        ("【password】：a1 {:password \"a b\", :x 1}", "【password】：# {:password \"#\", :x 1}"),
        (
            r#"[{password,"a b"},{password, <<"c">>}] {password, user}"#,
            r##"[{password,"#"},{password, <<"#">>}] {password, user}"##,
        ),
        ("password: \x1b[32m`it's \"a\"`\x1b[39m }", "password: \x1b[32m`#`\x1b[39m }"),
    ] {
        assert_eq!(redacted(&pipeline(ALL), line), expected);
    }
}

#[test]
fn east_asian_spellings_hide_no_secret_and_expose_no_id() {
    let pipeline = pipeline("{kind='redact', builtin=['email', 'card'], fields=['密码', '비밀번호'], with='*'}");
    for (line, expected) in [
        ("<f name=\"&#30331;&#23494;&#30721;\">x1</f>", "<f name=\"&#30331;&#23494;&#30721;\">*</f>"),
        ("a?%C3%DC%C2%EB=x1&b=2", "a?%C3%DC%C2%EB=*&b=2"),
        ("next=%25E5%25AF%2586%25E7%25A0%2581%3Dx1", "next=%25E5%25AF%2586%25E7%25A0%2581%3D*"),
        ("비밀번호(평문): x1", "비밀번호(평문): *"),
        ("ann＠example.com", "*"),
        ("致ｚｈａｎｇ＠ｅｘａｍｐｌｅ．ｃｏｍ，好", "致*，好"),
    ] {
        assert_eq!(redacted(&pipeline, line), expected);
    }
    for name in ["traceId：", "traceId=[", r#""x-datadog-trace-id"=>""#] {
        let line = format!("{name}4111111111111111");
        assert_eq!(redacted(&pipeline, &line), line);
    }
}

#[test]
fn the_escapes_of_json_neither_hide_a_secret_nor_extend_it() {
    let redact = "{kind='redact', with='#', builtin=['email', 'token'], fields=['password', '密码', 'cookie'], patterns=['id/\\d+']}";
    for (template, secret) in [
        (r#"{"m":"Bearer @ x"}"#, r"ab\/cdefghij\u002Bklmnopqrstuvwxyz"),
        (r#"{"m":"to @ x"}"#, r"ann.lee\u002Bshop@example.com"),
        (r#"{"m":"{\"url\":\"/?password=@\",\"status\":500}"}"#, "hunter2"),
        (r#"{"m":"{\"to\":\"x\\n@\"}"}"#, "ann@example.com"),
        (r#"{"log":"{\"m\":\"{\\u0022password\\u0022:\\u0022@\\u0022}\"}\n"}"#, "hunter2"),
        (r#"failed {"headers": ["Cookie: @", "Host: a"], "error": "Invalid password:", "n": 1} password=@"#, "sid=abc"),
        (&*format!(r"env '{}PASSWORD=@\nHOST=db'", r"A=1\n".repeat(70)), "hunter2"),
        (&*format!(r"read b'{}password=@\nand more'", "a ".repeat(200)), "hunter2"),
        (r"env PASSWORD=@\nHOST=db TOKEN=@\r\n", "hunter2"),
        ("connect password=@ x", r"Xy7\tQ9zzK"),
        (r#"ann's user="bob" password=@ x"#, r"CORP\nSEC3\r!x"),
        (r#"{"m":"see @ x"}"#, r"id\/42"),
        (r#"{"m":"{\u0022password\u0022:\u0022@\u0022}"}"#, r"ab\\\u0022cd"),
        (r#"{"m":"{\"a\":\"{\\\"\\\\u5bc6\\\\u7801\\\":\\\"@\\\"}\"}"}"#, "hunter2"),
    ] {
        let (streams, _) = run(redact, &[&template.replace('@', secret)], &[]);
        assert_eq!(streams[0].records[0].line.as_str(), template.replace('@', "#"));
    }
}

#[test]
fn a_name_of_several_words_is_also_a_path_wherever_the_document_is() {
    let pipeline = pipeline("{kind='redact', fields=['card_cvc', 'a.b.c', 'карта.код']}");
    for line in [
        r#"{"card":{"brand":"x","cvc":"<>"},"cvc":"1","other":{"cvc":"2"}}"#,
        r#"{"log":"{\"card\":{\"cvc\":\"<>\"},\"cvc\":\"1\"}\n","stream":"stdout"}"#,
        r#"[{"score":NaN,"creditCard": [{"x":{"cvc":"1"}}, {"cvc": "<>"}, "cvc"],"cvc":"2"}]"#,
        r#"paid body="{\"card\":{\"note\":\"}\",\"cvc\":\"<>\"}}" ok"#,
        r#"{"Карта":{"код":"<>"},"код":"1"}"#,
        r#"{'card': {'holder': "O'Brien", 'cvc': '<>'}} {"a":{"c":"1","b":{"c":"<>"#,
    ] {
        assert_eq!(redacted(&pipeline, &line.replace("<>", "987")), line.replace("<>", "#"));
    }
}

#[test]
fn the_value_of_a_secret_field_is_found_where_its_letters_are_escaped() {
    let output = run("{kind='redact', fields=['pin']}", &[r#"{"note":"with \u0061b12"}"#], &[("pin", "ab12")]);
    assert_eq!(only_line(&output), Some(r#"{"note":"with [REDACTED]"}"#));
}
