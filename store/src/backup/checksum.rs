//! CRC-32C, which etcd's tools use to identify a snapshot. (`crc32fast` implements only the CRC-32
//! of zip and Ethernet.)

/// The polynomial of RFC 3720, bit-reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Lookup table for processing one byte at a time.
const TABLE: [u32; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut sum = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            sum = if sum & 1 == 1 { (sum >> 1) ^ POLYNOMIAL } else { sum >> 1 };
            bit += 1;
        }
        table[byte] = sum;
        byte += 1;
    }
    table
};

/// Multiplies two polynomials modulo the CRC-32C polynomial. Values are bit-reversed: the highest
/// bit is the coefficient of `x^0`.
const fn multiply(left: u32, right: u32) -> u32 {
    let mut crc = 0;
    let mut shifted = right;
    let mut bit = 1 << 31;
    while bit != 0 {
        if left & bit != 0 {
            crc ^= shifted;
        }
        shifted = if shifted & 1 == 1 { (shifted >> 1) ^ POLYNOMIAL } else { shifted >> 1 };
        bit >>= 1;
    }
    crc
}

/// Multipliers that advance a checksum over 1, 2, 4, ... zero bytes.
const ZERO_MULTIPLIERS: [u32; 32] = {
    let mut zeros = [1 << (31 - 8); 32];
    let mut power = 1;
    while power < 32 {
        zeros[power] = multiply(zeros[power - 1], zeros[power - 1]);
        power += 1;
    }
    zeros
};

/// An incremental CRC-32C computation.
pub struct Crc32c(u32);

impl Default for Crc32c {
    fn default() -> Self {
        Self(u32::MAX)
    }
}

impl Crc32c {
    /// Computes the checksum of `bytes`.
    #[must_use]
    pub fn checksum(bytes: &[u8]) -> u32 {
        let mut crc = Self::default();
        crc.update(bytes);
        crc.finish()
    }

    /// Resumes from the checksum of the preceding data.
    #[must_use]
    pub fn resume(crc: u32) -> Self {
        Self(!crc)
    }

    /// Updates the checksum with `bytes`.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0 = bytes
            .iter()
            .fold(self.0, |crc, byte| (crc >> 8) ^ TABLE[usize::from(crc as u8 ^ byte)]);
    }

    /// Appends data given only its checksum and length, like zlib's `crc32_combine`.
    pub fn combine(&mut self, crc: u32, length: u32) {
        let powers =
            ZERO_MULTIPLIERS.iter().enumerate().filter(|(power, _)| (length >> power) & 1 == 1);
        let before = powers.fold(self.finish(), |crc, (_, zeros)| multiply(*zeros, crc));
        *self = Self::resume(before ^ crc);
    }

    /// Returns the checksum of the data so far.
    #[must_use]
    pub fn finish(&self) -> u32 {
        !self.0
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
    use super::*;

    /// The vectors are the standard CRC check value (input `123456789`) and RFC 3720's example of
    /// 32 zero bytes.
    #[test]
    fn checksum_matches_crc32c_test_vectors() {
        let checksum = |parts: &[&[u8]]| {
            let mut crc = Crc32c::default();
            parts.iter().for_each(|part| crc.update(part));
            crc.finish()
        };
        assert_eq!(checksum(&[b"1234", b"56789"]), 0xe306_9283);
        assert_eq!(checksum(&[&[0; 32]]), 0x8a91_36aa);
    }

    #[test]
    fn combined_checksums_equal_checksum_of_concatenation() {
        let bytes: Vec<u8> = (0..1000_u32).map(|number| (number * 7) as u8).collect();
        for middle in [0, 1, 8, 257, 999, 1000] {
            let (before, after) = bytes.split_at(middle);
            let mut crc = Crc32c::default();
            crc.update(before);
            crc.combine(Crc32c::checksum(after), u32::try_from(after.len()).unwrap());
            assert_eq!(crc.finish(), Crc32c::checksum(&bytes), "{middle}");
        }
    }
}
