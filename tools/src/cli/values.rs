//! Parsers for the values of options: addresses and sizes.

use kos_rpc::limits::PORT;
use std::net::SocketAddr;

/// Parses an IP address with an optional port.
pub(super) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let addr =
        text.parse().or_else(|_| text.trim_matches(['[', ']']).parse().map(|ip| SocketAddr::new(ip, PORT)));
    addr.map_err(|_error| format!("{text:?} is not an IP address; use the form 10.0.0.1 or 10.0.0.1:{PORT}"))
}

/// Parses a size as coreutils do: 512M, 2G and 1GiB are binary units, 1GB is decimal, and a bare number is
/// bytes.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.chars().take_while(char::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.parse().map_err(|_error| {
        format!("{text:?} is not a size; use a whole number and a unit, such as 512M, 2G or 1GiB")
    })?;
    let factor = unit_bytes(unit).ok_or_else(|| format!("unknown unit {unit:?}; use K, M, G or T"))?;
    number.checked_mul(factor).ok_or_else(|| format!("{text} is too large; the limit is 16 EiB"))
}

fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_uppercase();
    let mut chars = unit.chars();
    let Some(prefix) = chars.next() else { return Some(1) };
    if unit == "B" {
        return Some(1);
    }
    let power = match prefix {
        'K' => 1,
        'M' => 2,
        'G' => 3,
        'T' => 4,
        _ => return None,
    };
    match chars.as_str() {
        "" | "IB" => Some(1024_u64.pow(power)),
        "B" => Some(1000_u64.pow(power)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_count_as_coreutils_do() {
        assert_eq!(parse_size("0"), Ok(0));
        assert_eq!(parse_size("4096"), Ok(4096));
        assert_eq!(parse_size("7B"), Ok(7));
        assert_eq!(parse_size("512M"), Ok(512 << 20));
        assert_eq!(parse_size("2g"), Ok(2 << 30));
        assert_eq!(parse_size("1GiB"), Ok(1 << 30));
        assert_eq!(parse_size("1GB"), Ok(1_000_000_000));
        assert_eq!(parse_size("3T"), Ok(3 << 40));
    }

    #[test]
    fn invalid_sizes_are_refused() {
        for text in
            ["", "G", "-1", "1.5G", "2 G", "5X", "1GiBs", "1Mi", "99999999999999999999", "99999999999T"]
        {
            assert!(parse_size(text).is_err(), "{text:?} was taken");
        }
    }

    #[test]
    fn addresses_may_have_a_port() {
        for (text, whole) in [
            ("10.0.0.1", "10.0.0.1:7660"),
            ("0.0.0.0:99", "0.0.0.0:99"),
            ("::1", "[::1]:7660"),
            ("[::1]:9", "[::1]:9"),
        ] {
            assert_eq!(parse_address(text).map(|addr| addr.to_string()), Ok(whole.to_owned()));
        }
        assert!(parse_address("host").is_err() && parse_address("10.0.0.1:x").is_err());
    }
}
