//! Notices if a model has its weights in several formats, and suggests `include` or `exclude`
//! patterns with which only one format is downloaded.
//!
//! A suggestion should not drop weights that the model needs. Here a *copy* is a file that repeats
//! the weights of the safetensors, usually in another format. Weights in a subfolder are not always
//! a copy, because the folders of a diffusion model or of a sentence transformer have weights of
//! their own.

use std::collections::BTreeSet;
use std::fmt;

use darter_common::readable::{ByteSize, sanitized};

use super::{Revision, RevisionFile};

/// The format that vLLM and transformers prefer.
const SAFETENSORS: &str = "safetensors";

/// The format of llama.cpp. A repository often has one such file for each quantisation.
const GGUF: &str = "gguf";

/// The extensions of weights in formats other than safetensors.
const OTHER_WEIGHT_EXTENSIONS: [&str; 11] = [
    "bin",
    "ckpt",
    GGUF,
    "h5",
    "msgpack",
    "onnx",
    "onnx_data",
    "ot",
    "pt",
    "pth",
    "tflite",
];

/// The folders in which publishers put converted or original weights.
const COPY_FOLDERS: [&str; 6] = ["coreml", "gguf", "metal", "onnx", "openvino", "original"];

/// The start of the file name under which Mistral publishes its weights a second time.
const CONSOLIDATED: &str = "consolidated";

/// A file below this size does not count as weights, whatever its extension. An example is
/// `training_args.bin`.
const WEIGHTS_BYTES_MIN: u64 = 1 << 20;

/// The most patterns in a suggestion, which `darter hold` has to print on one line. Copies that
/// would need further patterns are left out of the suggestion.
const PATTERNS_MAX: usize = 12;

/// The quantisation that is suggested if a repository has it. llama.cpp chooses it by default when
/// its option `-hf` downloads a model.
const USUAL_QUANTISATION: &str = "Q4_K_M";

/// What the user's patterns have left out of a revision.
#[derive(Clone, Copy, Debug)]
pub(super) enum SkippedByPatterns {
    Nothing,
    SomeFiles,
    AllWeights,
}

/// The advice for a revision whose selected files have weights in several formats, or no weights.
#[derive(Debug, PartialEq, Eq)]
pub enum FormatAdvice {
    /// The user's patterns leave out all weights, which is usually a typo.
    NoWeights,
    /// Some weights are copies of the safetensors, and the user can exclude them.
    Exclude {
        /// The suggested patterns.
        patterns: Vec<String>,
        /// The total size of the files that the patterns exclude. Files below `WEIGHTS_BYTES_MIN`
        /// are not counted.
        bytes: u64,
    },
    /// There are several quantisations, of which the user has to choose one.
    Include {
        /// The pattern for one of them.
        example: String,
    },
}

impl Revision {
    /// Returns advice if the user's patterns leave out all weights, or if they leave out nothing
    /// and the revision has several formats. A user whose patterns leave out only some files gets
    /// no advice, because that user may want several formats.
    pub(super) fn weight_format_advice(&self) -> Option<FormatAdvice> {
        let is_large = |file: &&RevisionFile| file.size >= Some(WEIGHTS_BYTES_MIN);
        let large_files = Vec::from_iter(self.files.iter().filter(is_large));
        match self.skipped {
            SkippedByPatterns::Nothing => advice_to_exclude_copies(&large_files)
                .or_else(|| advice_to_choose_quantisation(&large_files)),
            SkippedByPatterns::SomeFiles => None,
            SkippedByPatterns::AllWeights => Some(FormatAdvice::NoWeights),
        }
    }
}

/// Returns whether a file has weights in any format. A file of unknown size does not count.
pub(super) fn is_weights(path: &str, size: Option<u64>) -> bool {
    let extension = extension(path);
    size >= Some(WEIGHTS_BYTES_MIN)
        && (extension == SAFETENSORS || OTHER_WEIGHT_EXTENSIONS.contains(&extension))
}

impl fmt::Display for FormatAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::NoWeights => "include and exclude select none of its weights".to_owned(),
            Self::Exclude { patterns, bytes } => format!(
                "it has its weights in several formats. To keep only the safetensors and save {}, \
                 exclude {patterns:?}",
                ByteSize(*bytes)
            ),
            Self::Include { example } => format!(
                "it has its weights in several quantisations. To keep only one, include a pattern \
                 such as {example:?}"
            ),
        };
        f.write_str(&sanitized(&text))
    }
}

/// Finds the files that repeat the weights of the safetensors, and returns patterns that exclude
/// them.
fn advice_to_exclude_copies(files: &[&RevisionFile]) -> Option<FormatAdvice> {
    // Mistral's `consolidated` files are safetensors too, but may be copies.
    let is_main_safetensors =
        |path: &&str| extension(path) == SAFETENSORS && !path.starts_with(CONSOLIDATED);
    let paths = files.iter().map(|file| file.path.as_str());
    let safetensors_folders = BTreeSet::from_iter(paths.filter(is_main_safetensors).map(folder));
    let has_root_safetensors = safetensors_folders.contains("");
    let pattern_for_copy = |path: &str| {
        let extension = extension(path);
        let top_folder = path.split_once('/').map_or("", |(top, _)| top);
        if has_root_safetensors && COPY_FOLDERS.contains(&top_folder) {
            Some(format!("{top_folder}/*"))
        } else if has_root_safetensors && path.starts_with(CONSOLIDATED) {
            Some(format!("{CONSOLIDATED}*"))
        } else {
            let is_copy = OTHER_WEIGHT_EXTENSIONS.contains(&extension)
                && safetensors_folders.contains(folder(path));
            is_copy.then(|| format!("*.{extension}"))
        }
    };
    // A pattern for an extension is not suggested if it also matches one of `files` that is not a
    // copy. The suggestion then has the full path of each copy with that extension instead.
    let non_copies = files
        .iter()
        .filter(|file| pattern_for_copy(&file.path).is_none());
    let too_broad_patterns =
        BTreeSet::from_iter(non_copies.map(|file| format!("*.{}", extension(&file.path))));

    let mut patterns = BTreeSet::new();
    let mut bytes = 0_u64;
    for file in files {
        let Some(mut pattern) = pattern_for_copy(&file.path) else {
            continue;
        };
        if too_broad_patterns.contains(&pattern) {
            pattern.clone_from(&file.path);
        }
        if patterns.len() < PATTERNS_MAX || patterns.contains(&pattern) {
            patterns.insert(pattern);
            bytes = bytes.saturating_add(file.size.unwrap_or(0));
        }
    }
    let patterns = Vec::from_iter(patterns);
    (bytes > 0).then_some(FormatAdvice::Exclude { patterns, bytes })
}

/// Returns advice if there are several GGUF models, which are taken to be quantisations of the same
/// weights. The shards `NAME-00001-of-00003.gguf` are one model, and `mmproj` marks the projector,
/// a further file that a multimodal model needs.
fn advice_to_choose_quantisation(files: &[&RevisionFile]) -> Option<FormatAdvice> {
    let paths = files.iter().map(|file| file.path.as_str());
    let models = paths.filter(|path| extension(path) == GGUF && !path.contains("mmproj"));
    let model_patterns = BTreeSet::from_iter(models.map(|path| match path.split_once("-000") {
        Some((name, _shard)) => format!("{name}-000*"),
        None => path.to_owned(),
    }));
    let usual = model_patterns
        .iter()
        .find(|pattern| pattern.to_uppercase().contains(USUAL_QUANTISATION));
    let example = usual
        .or(model_patterns.first())
        .filter(|_| model_patterns.len() > 1)?
        .clone();
    Some(FormatAdvice::Include { example })
}

fn extension(path: &str) -> &str {
    path.rsplit_once('.').map_or("", |(_, extension)| extension)
}

fn folder(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}
