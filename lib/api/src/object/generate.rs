//! Generates names from `generateName`.

/// Excludes vowels and easily confused digits, so that suffixes do not spell words.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
const LENGTH_MAX: usize = 63;
const SUFFIX_LENGTH: usize = 5;

/// Appends five random characters to `base`, truncating it so that the name fits a DNS label.
#[must_use]
pub fn generate_name(base: &str, random: [u8; SUFFIX_LENGTH]) -> String {
    let mut name = String::with_capacity(LENGTH_MAX);
    for character in base.chars() {
        if name.len() + character.len_utf8() > LENGTH_MAX - SUFFIX_LENGTH {
            break;
        }
        name.push(character);
    }
    name.extend(random.map(|byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()])));
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_truncated_to_dns_label_length() {
        assert_eq!(generate_name("web-", [0, 1, 2, 26, 27]), "web-bcd9b");
        let long = generate_name(&"a".repeat(80), [0; 5]);
        assert_eq!(long.len(), 63);
        assert!(long.ends_with("bbbbb"));
    }
}
