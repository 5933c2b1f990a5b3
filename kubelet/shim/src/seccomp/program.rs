//! Compiles a seccomp profile to classic BPF. Pure.
//!
//! The program checks the architecture, finds the system call number by binary search, compares
//! arguments where rules require it, and returns the action. Consecutive numbers with the same
//! rules are merged into one range.

use std::collections::BTreeMap;

use nix::libc::{self, sock_filter};

/// How an argument is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    NotEqual(u64),
    Less(u64),
    LessOrEqual(u64),
    Equal(u64),
    GreaterOrEqual(u64),
    Greater(u64),
    /// `argument & mask == value`.
    Masked {
        mask: u64,
        value: u64,
    },
}

/// A condition on one system call argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Argument index, from 0 to 5.
    pub argument: u32,
    pub comparison: Comparison,
}

/// An action that applies if all conditions match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub conditions: Vec<Condition>,
    /// A `SECCOMP_RET_*` value.
    pub action_value: u32,
}

/// A seccomp profile with system call names resolved to numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Profile {
    /// Rules by system call number; the first match wins.
    pub rules: BTreeMap<u32, Vec<Rule>>,
    /// The default action, if no rule matches.
    pub default_action: u32,
    /// The action for system call numbers above the highest in the profile.
    pub newer_syscall_action: u32,
}

/// `__X32_SYSCALL_BIT`. The x32 ABI shares x86-64's architecture value, but is treated as a foreign
/// architecture.
#[cfg(target_arch = "x86_64")]
const FIRST_FOREIGN_SYSCALL: u32 = 0x4000_0000;
#[cfg(not(target_arch = "x86_64"))]
const FIRST_FOREIGN_SYSCALL: u32 = u32::MAX;

/// `AUDIT_ARCH_*` of this architecture: its ELF machine, 64 bits, little-endian.
#[cfg(target_arch = "x86_64")]
pub const ARCHITECTURE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
pub const ARCHITECTURE: u32 = 0xc000_00b7;

/// Offsets in `struct seccomp_data`: system call number, architecture, first argument.
const NUMBER_OFFSET: u32 = 0;
const ARCHITECTURE_OFFSET: u32 = 4;
const ARGUMENTS_OFFSET: u32 = 16;

const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
const JUMP: u16 = (libc::BPF_JMP | libc::BPF_JA) as u16;
const JUMP_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const JUMP_GREATER: u16 = (libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K) as u16;
const JUMP_GREATER_OR_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K) as u16;
const AND: u16 = (libc::BPF_ALU | libc::BPF_AND | libc::BPF_K) as u16;

fn instruction(code: u16, k: u32) -> sock_filter {
    sock_filter { code, jt: 0, jf: 0, k }
}

/// Consecutive system call numbers with the same rules, starting at `from`.
struct Range {
    first: u32,
    rules: Vec<Rule>,
    default_action: u32,
}

/// Compiles a profile; `None` if the program exceeds the kernel's size limits.
pub fn compile(profile: &Profile) -> Option<Vec<sock_filter>> {
    let mut program = vec![
        instruction(LOAD, ARCHITECTURE_OFFSET),
        sock_filter { code: JUMP_EQUAL, jt: 1, jf: 0, k: ARCHITECTURE },
        instruction(RETURN, libc::SECCOMP_RET_KILL_PROCESS),
        instruction(LOAD, NUMBER_OFFSET),
    ];
    program.extend(emit_binary_search(&ranges(profile))?);
    (program.len() <= libc::BPF_MAXINSNS as usize).then_some(program)
}

/// Partitions all system call numbers into ranges with the same rules.
fn ranges(profile: &Profile) -> Vec<Range> {
    let mut ranges: Vec<Range> = Vec::new();
    let mut push = |from, rules: &[Rule], default_action| {
        let same = ranges.last().is_some_and(|last: &Range| {
            last.rules == rules && last.default_action == default_action
        });
        if !same {
            ranges.push(Range { first: from, rules: rules.to_vec(), default_action });
        }
    };
    push(0, &[], profile.default_action);
    for (number, rules) in profile.rules.range(..FIRST_FOREIGN_SYSCALL) {
        push(*number, rules, profile.default_action);
        // End the range here, unless the next number has rules too.
        if !profile.rules.contains_key(&(number + 1)) {
            let is_last = profile.rules.range(number + 1..FIRST_FOREIGN_SYSCALL).next().is_none();
            push(
                number + 1,
                &[],
                if is_last { profile.newer_syscall_action } else { profile.default_action },
            );
        }
    }
    push(FIRST_FOREIGN_SYSCALL, &[], libc::SECCOMP_RET_KILL_PROCESS);
    // A tracer sets -1 to skip a call; that is not a foreign system call.
    push(u32::MAX, &[], profile.default_action);
    // A range that starts at 0 replaces the empty initial range.
    ranges.dedup_by(|next, previous| {
        let is_superseded = next.first == previous.first;
        if is_superseded {
            std::mem::swap(next, previous);
        }
        is_superseded
    });
    ranges
}

/// Emits a binary search for the range that contains the loaded system call number.
fn emit_binary_search(ranges: &[Range]) -> Option<Vec<sock_filter>> {
    let [range] = ranges else {
        let (low, high) = ranges.split_at(ranges.len() / 2);
        let from = high.first()?.first;
        let low = emit_binary_search(low)?;
        let high = emit_binary_search(high)?;
        // A conditional jump can skip at most 255 instructions.
        let mut code = vec![
            sock_filter { code: JUMP_GREATER_OR_EQUAL, jt: 0, jf: 1, k: from },
            instruction(JUMP, u32::try_from(low.len()).ok()?),
        ];
        code.extend(low);
        code.extend(high);
        return Some(code);
    };
    let mut code = Vec::new();
    for rule in &range.rules {
        code.extend(compile_rule(rule)?);
        if rule.conditions.is_empty() {
            return Some(code);
        }
    }
    code.push(instruction(RETURN, range.default_action));
    Some(code)
}

/// A symbolic jump target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JumpTarget {
    /// The next instruction.
    Next,
    /// Past this condition, which matched.
    True,
    /// Past this rule, which did not match.
    False,
}

/// Emits code that returns the rule's action if all conditions match, and otherwise falls through.
fn compile_rule(rule: &Rule) -> Option<Vec<sock_filter>> {
    let parts: Vec<_> = rule.conditions.iter().map(|condition| compare(*condition)).collect();
    let length = parts.iter().map(Vec::len).sum::<usize>() + 1;
    let mut code = Vec::with_capacity(length);
    for part in parts {
        let end = code.len() + part.len();
        for (mut instruction, true_to, false_to) in part {
            let next_index = code.len() + 1;
            let distance = |to: JumpTarget| match to {
                JumpTarget::Next => Some(0),
                JumpTarget::True => u8::try_from(end - next_index).ok(),
                JumpTarget::False => u8::try_from(length - next_index).ok(),
            };
            instruction.jt = distance(true_to)?;
            instruction.jf = distance(false_to)?;
            code.push(instruction);
        }
    }
    code.push(instruction(RETURN, rule.action_value));
    Some(code)
}

/// Compares a 64-bit argument in two halves, because classic BPF is 32-bit. The high half decides
/// unless it is equal.
fn compare(condition: Condition) -> Vec<(sock_filter, JumpTarget, JumpTarget)> {
    let halves = |value: u64| ((value >> 32) as u32, value as u32);
    let low = ARGUMENTS_OFFSET + 8 * condition.argument;
    let load = |offset| (instruction(LOAD, offset), JumpTarget::Next, JumpTarget::Next);
    let jump = |code, k, if_true, if_false| (instruction(code, k), if_true, if_false);
    let equal = |value: u64, if_true, if_false, high_differs| {
        let (high_half, low_half) = halves(value);
        vec![
            load(low + 4),
            jump(JUMP_EQUAL, high_half, JumpTarget::Next, high_differs),
            load(low),
            jump(JUMP_EQUAL, low_half, if_true, if_false),
        ]
    };
    let order = |value: u64, code, if_greater, if_less| {
        let (high_half, low_half) = halves(value);
        vec![
            load(low + 4),
            jump(JUMP_GREATER, high_half, if_greater, JumpTarget::Next),
            jump(JUMP_EQUAL, high_half, JumpTarget::Next, if_less),
            load(low),
            jump(code, low_half, if_greater, if_less),
        ]
    };
    match condition.comparison {
        Comparison::Equal(value) => {
            equal(value, JumpTarget::True, JumpTarget::False, JumpTarget::False)
        }
        Comparison::NotEqual(value) => {
            equal(value, JumpTarget::False, JumpTarget::True, JumpTarget::True)
        }
        Comparison::Greater(value) => {
            order(value, JUMP_GREATER, JumpTarget::True, JumpTarget::False)
        }
        Comparison::GreaterOrEqual(value) => {
            order(value, JUMP_GREATER_OR_EQUAL, JumpTarget::True, JumpTarget::False)
        }
        Comparison::Less(value) => {
            order(value, JUMP_GREATER_OR_EQUAL, JumpTarget::False, JumpTarget::True)
        }
        Comparison::LessOrEqual(value) => {
            order(value, JUMP_GREATER, JumpTarget::False, JumpTarget::True)
        }
        Comparison::Masked { mask, value } => {
            let (high_mask, low_mask) = halves(mask);
            let (high_half, low_half) = halves(value);
            let and = |mask| (instruction(AND, mask), JumpTarget::Next, JumpTarget::Next);
            vec![
                load(low + 4),
                and(high_mask),
                jump(JUMP_EQUAL, high_half, JumpTarget::Next, JumpTarget::False),
                load(low),
                and(low_mask),
                jump(JUMP_EQUAL, low_half, JumpTarget::True, JumpTarget::False),
            ]
        }
    }
}

#[cfg(test)]
mod tests;
