//! Runs the target that `KONTIKI_FUZZ_TARGET` names under libFuzzer. Without that variable it lists
//! the targets.
#![no_main]

use std::{env, fs, process, sync::LazyLock};

use kontiki_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let Ok(name) = env::var("KONTIKI_FUZZ_TARGET") else {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        process::exit(0);
    };
    TARGETS.iter().find(|target| target.name == name).expect("unknown target")
});

fn write_seeds() {
    for (index, seed) in (TARGET.seeds)().expect("generate the seeds").iter().enumerate() {
        // The directory exists only in the sandbox, so no target runs outside it.
        fs::write(format!("/kontiki-fuzz/seeds/{index}"), seed)
            .expect("run this program with `make fuzz`");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
    // Without a sanitizer, libFuzzer cannot save the input that overflows the stack.
    fs::write("/kontiki-fuzz/last-input", input).expect("save the input");
    drop((TARGET.run)(input));
});
