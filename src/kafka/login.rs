//! SASL PLAIN (RFC 4616), and the tenant that a connection works in. The password is a token. Other mechanisms would need the token's text,
//! but a cluster keeps only its hash.

use millpond_base::access::{AUDIT_TENANT, AccessError, Principal, check_tenant, contains_token};

pub const MECHANISM: &str = "PLAIN";
/// The user name that leaves the choice of the tenant to the token.
const ANY_USER: &str = "token";

/// Returns the user name and the password. The authorization id before them is ignored.
pub fn plain_credentials(message: &[u8]) -> Option<(&str, &str)> {
    let (_, rest) = std::str::from_utf8(message).ok()?.split_once('\0')?;
    rest.split_once('\0')
}

/// Returns the tenant of a connection: the listener's if it has one, else the one that the user name selects, else the principal's only one.
/// Clients insist on a user name, so one that names none of the principal's tenants selects nothing.
pub fn tenant(principal: &Principal, of_listener: Option<&str>, user: &str) -> Result<String, AccessError> {
    let tenants = &principal.grant.tenants;
    let is_own =
        tenants.contains(user) || tenants.is_empty() && !["", ANY_USER].contains(&user) && !contains_token(user);
    let only_audit = (tenants.len() == 1 && tenants.contains(AUDIT_TENANT)).then_some(AUDIT_TENANT);
    match of_listener.or(is_own.then_some(user)).or(only_audit) {
        Some(named) => {
            check_tenant(named)?;
            principal.query_tenants(Some(named)).map(|_| named.to_owned())
        }
        None => principal.write_tenant(None).map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use millpond_base::access::{Role, SINGLE_TENANT};

    use super::*;

    #[test]
    fn the_user_name_selects_among_the_tenants_of_the_token() {
        let of = |tenants: &[&str], listener, user| {
            let mut principal = Principal::with_role("reader", Role::Read);
            principal.grant.tenants = tenants.iter().map(|tenant| (*tenant).to_owned()).collect();
            tenant(&principal, listener, user).unwrap_or_else(|_| "refused".to_owned())
        };
        assert_eq!([of(&[], None, "token"), of(&[], None, "a"), of(&[], None, "a|b")], [SINGLE_TENANT, "a", "refused"]);
        assert_eq!(
            [of(&["a"], None, "b"), of(&["a", "b"], None, "b"), of(&["a", "b"], None, "c")],
            ["a", "b", "refused"]
        );
        assert_eq!([of(&["a"], Some("b"), "a"), of(&[], Some("b"), "a")], ["refused", "b"]);
        assert_eq!([of(&[], None, "audit"), of(&["audit"], None, "token")], ["refused", "audit"]);
    }

    #[test]
    fn plain_credentials_may_have_an_authorization_id() {
        assert_eq!(
            [&b"\0u\0p"[..], b"u\0u\0p", b"u\0p"].map(plain_credentials),
            [Some(("u", "p")), Some(("u", "p")), None]
        );
    }
}
