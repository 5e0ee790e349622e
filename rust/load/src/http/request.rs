//! Builds the head of an HTTP/1.1 request from a measurement's specification.

use bytes::Bytes;

/// The headers that frame a body, which only the generator can state correctly.
const FRAMING: [&str; 2] = ["content-length", "transfer-encoding"];

/// The method, target and headers that all requests of a measurement share.
pub(super) struct Template {
    method: String,
    /// The request line and the headers, without `Content-Length` and the empty line.
    lines: String,
    /// The latest head, and the length of the body that it announces.
    latest: Option<(usize, Bytes)>,
}

impl Template {
    /// `subject` is a method and a target, such as `GET /items`. `host` is the default for `Host`.
    pub(super) fn new(
        subject: &str,
        headers: &[(String, String)],
        host: &str,
    ) -> Result<Template, String> {
        let (method, target) = subject.split_once(' ').unwrap_or((subject, ""));
        if !is_token(method) || !target.starts_with('/') {
            return Err("an HTTP request is a method and a path, such as GET /items".to_owned());
        }
        if !target.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(
                "the path has a space or a special character: percent-encode it".to_owned(),
            );
        }
        let mut lines = format!("{method} {target} HTTP/1.1\r\n");
        let mut names = headers.iter().map(|(name, _)| name);
        if !names.any(|name| name.eq_ignore_ascii_case("host")) {
            lines += &header_line("host", host)?;
        }
        for (name, value) in headers {
            lines += &header_line(name, value)?;
        }
        Ok(Template {
            method: method.to_owned(),
            lines,
            latest: None,
        })
    }

    pub(super) fn is_head(&self) -> bool {
        self.method == "HEAD"
    }

    /// Whether a client may repeat the request after a lost connection (RFC 9110 section 9.2.2).
    pub(super) fn is_idempotent(&self) -> bool {
        ["GET", "HEAD", "OPTIONS", "PUT", "DELETE"].contains(&self.method.as_str())
    }

    /// The head for a body of `body_bytes`.
    pub(super) fn head(&mut self, body_bytes: usize) -> Bytes {
        if let Some((length, head)) = &self.latest
            && *length == body_bytes
        {
            return head.clone();
        }
        let expects_body = ["POST", "PUT", "PATCH"].contains(&self.method.as_str());
        let head = Bytes::from(match body_bytes > 0 || expects_body {
            true => format!("{}content-length: {body_bytes}\r\n\r\n", self.lines),
            false => format!("{}\r\n", self.lines),
        });
        self.latest = Some((body_bytes, head.clone()));
        head
    }
}

/// An error never quotes the value, which may be a secret.
fn header_line(name: &str, value: &str) -> Result<String, String> {
    if !is_token(name) {
        return Err("a header's name has a character that HTTP does not allow".to_owned());
    }
    if FRAMING.iter().any(|own| own.eq_ignore_ascii_case(name)) {
        return Err(format!(
            "the header {name} follows from the body: leave it out"
        ));
    }
    if value
        .bytes()
        .any(|byte| byte.is_ascii_control() && byte != b'\t')
    {
        return Err(format!(
            "the header {name} has a line break or a control character"
        ));
    }
    Ok(format!("{name}: {value}\r\n"))
}

/// Whether `text` is a token of RFC 9110 section 5.6.2.
fn is_token(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(subject: &str, headers: &[(&str, &str)]) -> Result<Template, String> {
        let owned = |&(name, value): &(&str, &str)| (name.to_owned(), value.to_owned());
        let headers: Vec<_> = headers.iter().map(owned).collect();
        Template::new(subject, &headers, "shop:8000")
    }

    #[test]
    fn a_head_states_the_length_of_each_body_unless_the_method_needs_none() {
        let mut get = template("GET /a?b=1", &[("X-Id", "7")]).unwrap();
        let lines = "GET /a?b=1 HTTP/1.1\r\nhost: shop:8000\r\nX-Id: 7\r\n";
        assert_eq!(get.head(0), format!("{lines}\r\n"));
        assert_eq!(get.head(5), format!("{lines}content-length: 5\r\n\r\n"));
        let mut post = template("POST /", &[("Host", "other")]).unwrap();
        let head = "POST / HTTP/1.1\r\nHost: other\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(post.head(0), head);
    }

    #[test]
    fn text_that_would_change_the_requests_structure_is_refused_without_quoting_it() {
        for subject in [
            "GET",
            "/a",
            "GET a",
            "GET /a b",
            "GET /\r\nx: y",
            "G\nT /",
            "GET /é",
        ] {
            assert!(template(subject, &[]).is_err(), "{subject:?}");
        }
        for header in [
            ("", "secret"),
            ("x: secret", "a"),
            ("x", "secret\r\ny: z"),
            ("Content-Length", "3"),
            ("transfer-encoding", "chunked"),
        ] {
            let error = template("GET /", &[header]).err().unwrap();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
