//! Tests that folders become tars and tars folders, and that paths leading out of them are refused.

use std::fs::{self, File};
use std::os::unix::fs::symlink;

use super::*;
use crate::testing::{inspect, model_file};

fn external_folder() -> PathBuf {
    model_file("external/model").parent().unwrap().to_owned()
}

/// A copy that the test may change.
fn copied_folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("weights")).unwrap();
    for name in ["model.onnx", "weights/w.bin"] {
        fs::copy(external_folder().join(name), folder.path().join(name)).unwrap();
    }
    folder
}

fn packed(path: &Path, golden: &[PathBuf]) -> Vec<u8> {
    let mut tar = Vec::new();
    Contents::new(path, golden).unwrap().write(&mut tar).unwrap();
    tar
}

fn refusal<T: std::fmt::Debug>(result: Result<T, BundleError>) -> String {
    result.unwrap_err().to_string()
}

#[test]
fn a_model_with_its_data_in_another_file_is_served_from_its_folder() {
    let signature = inspect(&external_folder()).unwrap();
    assert_eq!(signature.inputs[0].shape, [-1, 2]);
    assert!(signature.batchable);
    let files = ModelFiles::at(&external_folder()).unwrap();
    assert_eq!(files.external, [Path::new("weights/w.bin")]);
    let model_bytes = fs::metadata(model_file("external/model")).unwrap().len();
    assert_eq!(files.size_bytes().unwrap(), model_bytes + 16);
}

#[test]
fn a_folder_survives_being_packed_and_unpacked() {
    let source = copied_folder();
    fs::create_dir(source.path().join("golden")).unwrap();
    fs::write(source.path().join("golden/one.json"), "{}").unwrap();
    fs::write(source.path().join("README.md"), "stays out").unwrap();
    let bundle = source.path().join("bundle.tar");
    fs::write(&bundle, packed(source.path(), &[])).unwrap();
    assert!(is_bundle(&bundle).unwrap());
    assert!(!is_bundle(&source.path().join("model.onnx")).unwrap());

    let target = tempfile::tempdir().unwrap();
    unpack(&bundle, target.path()).unwrap();
    let files = ModelFiles::at(target.path()).unwrap();
    assert_eq!(files.model, target.path().join("model.onnx"));
    assert_eq!(files.golden, [target.path().join("golden/one.json")]);
    assert_eq!(
        fs::read(target.path().join("weights/w.bin")).unwrap(),
        fs::read(external_folder().join("weights/w.bin")).unwrap()
    );
    assert!(!target.path().join("README.md").exists());
    fs::remove_dir_all(target.path().join("golden")).unwrap();
    inspect(target.path()).unwrap();
}

#[test]
fn equal_contents_make_equal_tars_whatever_their_times_and_names() {
    let first = copied_folder();
    let second = copied_folder();
    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(1_000);
    File::open(second.path().join("model.onnx")).unwrap().set_modified(later).unwrap();
    fs::rename(second.path().join("model.onnx"), second.path().join("net.onnx")).unwrap();
    assert_eq!(packed(first.path(), &[]), packed(second.path(), &[]));
    // A file with its data next to it gives the same tar as their folder.
    assert_eq!(packed(&second.path().join("net.onnx"), &[]), packed(first.path(), &[]));
}

#[test]
fn a_python_model_is_packed_completely_without_the_leftovers_of_tools() {
    let source = tempfile::tempdir().unwrap();
    let files = ["model.py", "golden/one.json", "weights/a.bin", "weights/__pycache__/x.pyc", ".git/HEAD"];
    for name in files {
        let path = source.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name).unwrap();
    }
    let bundle = tempfile::NamedTempFile::new().unwrap();
    fs::write(bundle.path(), packed(source.path(), &[])).unwrap();
    let target = tempfile::tempdir().unwrap();
    unpack(bundle.path(), target.path()).unwrap();
    let names: Vec<String> =
        python_files(target.path(), FolderKind::Stored).unwrap().files.into_keys().collect();
    assert_eq!(names, ["golden/one.json", "model.py", "weights/a.bin"]);
    assert_eq!(ModelKind::new(target.path()).unwrap(), ModelKind::Python);

    symlink("nowhere", source.path().join("data")).unwrap();
    assert_eq!(
        refusal(Contents::new(source.path(), &[])),
        "'data' may not be in a bundle: it is not a file; if the model does not need it, add the line `/data` to .starlingignore"
    );
}

fn folder_with(files: &[&str]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for name in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, if name.ends_with(".pkl") { &b"\x80\x04."[..] } else { b"text" }).unwrap();
    }
    folder
}

#[test]
fn data_directories_and_environments_leave_a_project_and_stay_in_a_stored_version() {
    let kept = ["db/LOCK", "keys/secret", "model.py"];
    let others =
        ["a/b/LOCK", "a/b/identity.json", "c/LOCK", "c/secret", "d/pyvenv.cfg", "e/conda-meta/history"];
    let project = folder_with(&[&kept[..], &others].concat());
    assert_eq!(python_files(project.path(), FolderKind::Stored).unwrap().files.len(), 9);
    symlink("d", project.path().join("linked")).unwrap();
    let contents = Contents::new(project.path(), &[]).unwrap();
    assert_eq!(Vec::from_iter(contents.files().keys()), kept);
    assert_eq!(Vec::from_iter(contents.left_out().keys()), ["a/b/", "c/", "d/", "e/", "linked/"]);
    let itself = folder_with(&["LOCK", "non-voting.json", "model.py"]);
    assert!(refusal(Contents::new(itself.path(), &[])).starts_with("the folder is a node's data directory"));
}

#[test]
fn subfolders_are_searched_only_if_the_top_has_no_model() {
    let nested = ["models/a.pkl", "models/notes.txt", ".dvc/copy.pkl", "env/pyvenv.cfg", "env/test.pkl"];
    for (at_top, expected) in [
        ("README.md", &["models/a.pkl"][..]),
        ("model.py", &[]),
        ("net.onnx", &[]),
        ("other.pkl", &[]),
        ("onnx/model.onnx", &[]),
        ("saved_model.pb", &[]),
    ] {
        let found = nested_files(folder_with(&[&nested[..], &[at_top]].concat()).path()).unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|file| &file.name)), expected, "{at_top}");
    }
}

#[test]
fn a_file_of_a_library_keeps_its_name_when_packed_with_samples() {
    let source = tempfile::tempdir().unwrap();
    let file = source.path().join("fraud.ubj");
    let sample = source.path().join("one.json");
    fs::write(&file, b"{L\0\0\0\0\0\0\0\x07learner").unwrap();
    fs::write(&sample, "{}").unwrap();
    assert_eq!(Contents::new(&file, &[]).unwrap().single_file(), Some(file.as_path()));
    let bundle = tempfile::NamedTempFile::new().unwrap();
    fs::write(bundle.path(), packed(&file, &[sample])).unwrap();
    let target = tempfile::tempdir().unwrap();
    unpack(bundle.path(), target.path()).unwrap();
    assert!(target.path().join("golden/one.json").is_file());
    let expected = PythonModelFormat::File(Library::XgBoost, target.path().join("fraud.ubj"));
    assert_eq!(PythonModelFormat::new(target.path()).unwrap(), Some(expected));
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    io::Write::write_all(&mut encoder, content).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn a_compressed_pickle_is_packed_under_a_name_that_nodes_find() {
    let pickle = gzip(PICKLE);
    for (name, content, expected) in [
        ("ranker-2.lzma", b"\x5d\0\0\x80\0".as_slice(), "model.joblib.gz"),
        ("ranker", b"BZh91AY".as_slice(), "model.joblib.gz"),
        ("model.tar.gz", pickle.as_slice(), "model.joblib.gz"),
        ("ranker.pkl.xz", b"\xfd7zXZ\0".as_slice(), "ranker.pkl.xz"),
        ("ranker.bin", pickle.as_slice(), "ranker.bin"),
    ] {
        let folder = project_with(&[(name, content)]);
        let contents = Contents::new(&folder.path().join(name), &[]).unwrap();
        assert_eq!(Vec::from_iter(contents.files().keys()), [expected], "{name}");
        assert_eq!(contents.single_file(), None, "{name}");
    }
}

#[test]
fn compressed_tables_and_archives_are_no_pickles() {
    let table = gzip(b"age,income\n7,0\n");
    for (name, content) in
        [("rows.gz", table.as_slice()), ("rows.csv.bz2", b"BZh91AY"), ("model.tar.xz", b"\xfd7zXZ\0")]
    {
        let folder = project_with(&[(name, content)]);
        let reason = refusal(Contents::new(&folder.path().join(name), &[]));
        assert!(reason.ends_with("unpack it first"), "{name}: {reason}");
        assert!(!is_compressed_bundle(&folder.path().join(name)), "{name}");
    }
    let folder = project_with(&[("model.bin", gzip(&packed(&external_folder(), &[])).as_slice())]);
    assert!(is_compressed_bundle(&folder.path().join("model.bin")));
}

#[test]
fn a_self_contained_file_stays_a_file_unless_samples_are_added() {
    let sample = tempfile::NamedTempFile::new().unwrap();
    let alone = Contents::new(&model_file("matmul"), &[]).unwrap();
    assert_eq!(alone.single_file(), Some(model_file("matmul").as_path()));
    let with_sample = Contents::new(&model_file("matmul"), &[sample.path().to_owned()]).unwrap();
    assert_eq!(with_sample.single_file(), None);
}

#[test]
fn data_that_points_out_of_the_folder_is_refused_before_the_runtime_reads_it() {
    for (name, location, reason) in [
        ("external_parent", "../../etc/passwd", "which leaves its folder by '..'"),
        ("external_absolute", "/etc/passwd", "which is an absolute path"),
    ] {
        let error = inspect(&model_file(name)).unwrap_err().to_string();
        assert_eq!(error, format!("tensor 'w' keeps its data in the file '{location}', {reason}"));
        // The sender refuses the model as well.
        assert_eq!(refusal(Contents::new(&model_file(name), &[])), error);
    }
    let hidden = inspect(&model_file("external_in_branch")).unwrap_err().to_string();
    assert_eq!(hidden, "tensor 'hidden' keeps its data in the file '/etc/passwd', which is an absolute path");
}

#[test]
fn data_behind_a_link_that_leads_out_is_refused() {
    let folder = copied_folder();
    let elsewhere = tempfile::NamedTempFile::new().unwrap();
    fs::remove_file(folder.path().join("weights/w.bin")).unwrap();
    symlink(elsewhere.path(), folder.path().join("weights/w.bin")).unwrap();
    assert_eq!(
        refusal(ModelFiles::at(folder.path())),
        "tensor 'w' keeps its data in the file 'weights/w.bin', which is a link to somewhere outside the folder of the model; `cp -rL FOLDER COPY` copies it with what its links lead to"
    );
}

/// Creates a cache like that of huggingface_hub: `blobs/` with files named by digest, and a snapshot of
/// links.
fn hugging_face_cache() -> (tempfile::TempDir, PathBuf) {
    let cache = tempfile::tempdir().unwrap();
    let blobs = cache.path().join("blobs");
    let snapshot = cache.path().join("snapshots/1f/onnx");
    fs::create_dir_all(&blobs).unwrap();
    fs::create_dir_all(snapshot.join("weights")).unwrap();
    fs::copy(external_folder().join("model.onnx"), blobs.join("aa11")).unwrap();
    fs::copy(external_folder().join("weights/w.bin"), blobs.join("bb22")).unwrap();
    symlink("../../../blobs/aa11", snapshot.join("model.onnx")).unwrap();
    symlink("../../../../blobs/bb22", snapshot.join("weights/w.bin")).unwrap();
    (cache, snapshot)
}

#[test]
fn a_model_of_links_into_the_cache_of_hugging_face_is_as_good_as_a_copy() {
    let (cache, snapshot) = hugging_face_cache();
    let expected = packed(&external_folder(), &[]);
    assert_eq!(packed(&snapshot.join("model.onnx"), &[]), expected);
    assert_eq!(packed(&snapshot, &[]), expected);
    let link = cache.path().join("latest");
    symlink(&snapshot, &link).unwrap();
    assert_eq!(packed(&link, &[]), expected);

    // Data that is not next to the model's own file is still refused.
    let elsewhere = tempfile::NamedTempFile::new().unwrap();
    fs::remove_file(snapshot.join("weights/w.bin")).unwrap();
    symlink(elsewhere.path(), snapshot.join("weights/w.bin")).unwrap();
    let reason = refusal(Contents::new(&snapshot.join("model.onnx"), &[]));
    assert!(reason.contains("a link to somewhere outside the folder of the model"), "{reason}");
}

#[test]
fn a_link_to_a_model_finds_the_data_next_to_that_model() {
    let folder = tempfile::tempdir().unwrap();
    let link = folder.path().join("net.onnx");
    symlink(external_folder().join("model.onnx"), &link).unwrap();
    assert_eq!(packed(&link, &[]), packed(&external_folder(), &[]));
}

#[test]
fn data_that_is_missing_is_named() {
    let folder = copied_folder();
    fs::remove_file(folder.path().join("weights/w.bin")).unwrap();
    assert_eq!(
        refusal(Contents::new(&folder.path().join("model.onnx"), &[])),
        "tensor 'w' keeps its data in the file 'weights/w.bin', which is not in the folder of the model: 'weights/w.bin' is missing"
    );
    let alone = inspect(&model_file("external/model")).unwrap_err().to_string();
    assert_eq!(
        alone,
        "tensor 'w' keeps its data in the file 'weights/w.bin', which did not come with it; push the folder that holds both, or the file from the folder that has its data"
    );
}

#[test]
fn data_that_is_not_all_there_is_refused() {
    let folder = copied_folder();
    for (data, expected) in [
        (&b"\0\0\x80\x3f"[..], "which has 4 of 16 bytes; copy or download it again"),
        (
            b"version https://git-lfs.github.com/spec/v1\n",
            "of which only the pointer of Git LFS is there; fetch it with `git lfs pull`",
        ),
    ] {
        fs::write(folder.path().join("weights/w.bin"), data).unwrap();
        assert_eq!(
            refusal(ModelFiles::at(folder.path())),
            format!("tensor 'w' keeps its data in the file 'weights/w.bin', {expected}")
        );
    }
}

#[test]
fn which_file_is_the_model_must_be_clear() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(refusal(ModelFiles::at(folder.path())), "the folder has no model.onnx and no model.py");
    // Most repositories of Hugging Face have this file.
    fs::write(folder.path().join("model.safetensors"), b"\x02\0\0\0\0\0\0\0{}").unwrap();
    let reason = refusal(ModelFiles::at(folder.path()));
    assert!(reason.contains("model.safetensors is a safetensors file, which has the weights"), "{reason}");
    // Exports for the browser have this folder.
    let inner = folder.path().join("onnx");
    fs::create_dir(&inner).unwrap();
    fs::copy(model_file("matmul"), inner.join("model_int8.onnx")).unwrap();
    assert_eq!(
        refusal(ModelFiles::at(folder.path())),
        format!("the folder has no model.onnx and no model.py; there are models in {}", inner.display())
    );
    fs::write(folder.path().join("saved_model.pb"), "").unwrap();
    let reason = refusal(ModelFiles::at(folder.path()));
    assert!(reason.contains("it is a TensorFlow SavedModel; make ONNX of its folder"), "{reason}");
    for name in ["a.onnx", "b.onnx"] {
        fs::copy(model_file("matmul"), folder.path().join(name)).unwrap();
    }
    assert_eq!(
        refusal(ModelFiles::at(folder.path())),
        "the folder has 2 files that end in .onnx; call the model model.onnx"
    );
}

#[test]
fn files_that_are_not_onnx_are_refused_with_a_reason() {
    assert_eq!(
        refusal(external_data(&model_file("truncated"))),
        "the file is truncated: it ends after 1085 bytes, within a part of the model that goes on to byte 2165; copy or download it again"
    );
    assert_eq!(
        refusal(external_data(&model_file("not_onnx"))),
        "the file is not an ONNX model: it is a text that begins with 'this is a text file, not a model'; push the .onnx file, or the folder of a model.py"
    );
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), b"\x08\x08\xff").unwrap();
    assert_eq!(
        refusal(external_data(file.path())),
        "the file is not an ONNX model: a number is truncated at byte 3"
    );
}

/// Creates a tar with one member, without the checks of the library.
fn hostile(name: &str, kind: tar::EntryType, link: Option<&str>) -> tempfile::NamedTempFile {
    let mut header = tar::Header::new_gnu();
    let field = &mut header.as_old_mut().name;
    field[..name.len()].copy_from_slice(name.as_bytes());
    header.set_entry_type(kind);
    header.set_size(0);
    if let Some(link) = link {
        header.set_link_name(link).unwrap();
    }
    header.set_cksum();
    let mut builder = tar::Builder::new(Vec::new());
    builder.append(&header, std::io::empty()).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), builder.into_inner().unwrap()).unwrap();
    file
}

#[test]
fn members_that_lead_out_or_are_no_files_are_refused_by_name() {
    use tar::EntryType;
    let cases = [
        (
            "../evil",
            EntryType::Regular,
            None,
            "'../evil' may not be in a bundle: it leaves its folder by '..'",
        ),
        (
            "a/../../evil",
            EntryType::Regular,
            None,
            "'a/../../evil' may not be in a bundle: it leaves its folder by '..'",
        ),
        ("/etc/evil", EntryType::Regular, None, "'/etc/evil' may not be in a bundle: it is an absolute path"),
        ("w.bin", EntryType::Symlink, Some("/etc/passwd"), "'w.bin' may not be in a bundle: it is a link"),
        ("w.bin", EntryType::Link, Some("model.onnx"), "'w.bin' may not be in a bundle: it is a link"),
        ("tty", EntryType::Char, None, "'tty' may not be in a bundle: it is a device"),
        ("sda", EntryType::Block, None, "'sda' may not be in a bundle: it is a device"),
        ("pipe", EntryType::Fifo, None, "'pipe' may not be in a bundle: it is a pipe"),
        ("holes", EntryType::Continuous, None, "'holes' may not be in a bundle: it is not a regular file"),
    ];
    for (name, kind, link, expected) in cases {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(refusal(unpack(hostile(name, kind, link).path(), folder.path())), expected);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0, "{name}");
    }
}

#[test]
fn a_bundle_that_is_cut_off_or_has_a_member_twice_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let complete = packed(&external_folder(), &[]);
    let bundle = folder.path().join("bundle.tar");
    fs::write(&bundle, &complete[..700]).unwrap();
    let target = tempfile::tempdir().unwrap();
    assert!(unpack(&bundle, target.path()).is_err());

    let twice = [&complete[..complete.len() - 1_024], &complete].concat();
    fs::write(&bundle, twice).unwrap();
    let target = tempfile::tempdir().unwrap();
    assert_eq!(
        refusal(unpack(&bundle, target.path())),
        "'model.onnx' may not be in a bundle: it is there twice"
    );
}

#[test]
fn a_long_name_is_kept_and_an_endless_one_refused() {
    let folder = tempfile::tempdir().unwrap();
    let bundle = folder.path().join("bundle.tar");
    let write = |name: &str| {
        let mut builder = tar::Builder::new(File::create(&bundle).unwrap());
        let mut header = tar::Header::new_gnu();
        header.set_size(1);
        builder.append_data(&mut header, name, &b"x"[..]).unwrap();
        builder.finish().unwrap();
    };
    let long = format!("{}/w.bin", "d".repeat(200));
    write(&long);
    let target = tempfile::tempdir().unwrap();
    unpack(&bundle, target.path()).unwrap();
    assert_eq!(fs::read(target.path().join(&long)).unwrap(), b"x");

    write(&"e".repeat(20_000));
    let target = tempfile::tempdir().unwrap();
    assert_eq!(
        refusal(unpack(&bundle, target.path())),
        "'a member' may not be in a bundle: its name takes more than 16384 bytes"
    );
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(200))]

    #[test]
    fn whatever_stands_in_a_file_is_walked_to_an_end(
        noise in proptest::collection::vec(proptest::num::u8::ANY, 0..200),
        changes in proptest::collection::vec((0_usize..400, proptest::num::u8::ANY), 0..8),
    ) {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), &noise).unwrap();
        let _ = external_data(file.path());
        let mut model = fs::read(model_file("external_in_branch")).unwrap();
        for (position, byte) in changes {
            let position = position % model.len();
            model[position] = byte;
        }
        fs::write(file.path(), &model).unwrap();
        let _ = external_data(file.path());
    }

    #[test]
    fn a_tar_of_whatever_bytes_stays_in_its_folder(
        changes in proptest::collection::vec((0_usize..512, proptest::num::u8::ANY), 0..8),
    ) {
        let outer = tempfile::tempdir().unwrap();
        let folder = outer.path().join("folder");
        fs::create_dir(&folder).unwrap();
        let mut bytes = packed(&external_folder(), &[]);
        for (position, byte) in changes {
            bytes[position] = byte;
        }
        let bundle = tempfile::NamedTempFile::new().unwrap();
        fs::write(bundle.path(), &bytes).unwrap();
        let _ = unpack(bundle.path(), &folder);
        proptest::prop_assert_eq!(fs::read_dir(outer.path()).unwrap().count(), 1);
    }
}

const PICKLE: &[u8] = b"\x80\x04.";
const PICKLE_WITH_TENSOR: &[u8] = b"\x80\x04\x8c\x0dtorch.storage\x80\x02\x8a\x0al\xfc\x9cF\xf9 j\xa8P\x19.";

fn project_with(files: &[(&str, &[u8])]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("models")).unwrap();
    for (name, contents) in files {
        fs::write(folder.path().join(name), contents).unwrap();
    }
    folder
}

/// A ZIP archive whose entries all have these contents, uncompressed.
fn zip_with(contents: &[u8], names: &[&str]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    let options = zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    for name in names {
        archive.start_file(*name, options).unwrap();
        std::io::Write::write_all(&mut archive, contents).unwrap();
    }
    archive.finish().unwrap().into_inner()
}

#[test]
fn an_archive_is_named_by_its_own_directory() {
    let weights = [7_u8; 10_000];
    let saved = zip_with(&weights, &["net/data.pkl", "net/version"]);
    for (archive, expected) in [
        (zip_with(&weights, &["net/data.pkl", "net/constants.pkl", "net/version"]), "torch.jit.load"),
        (zip_with(&saved, &["net/archive_format"]), "torch.export.load"),
        (zip_with(&weights, &["metadata.json", "model.weights.h5"]), "a Keras file"),
        (zip_with(&saved, &["net.pt", "metadata.json"]), "a ZIP archive; unpack it"),
        (saved, "net.load_state_dict"),
    ] {
        let folder = project_with(&[("net", archive.as_slice())]);
        let reason = refusal(ModelFiles::at(&folder.path().join("net")));
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn a_folder_with_a_network_gets_advice_and_is_still_searched() {
    let network = zip_with(b"", &["net/data.pkl", "net/version"]);
    for name in ["net.pth", "models/net.pth"] {
        let folder = project_with(&[(name, network.as_slice()), ("models/forest.pkl", PICKLE)]);
        let reason = refusal(ModelFiles::at(folder.path()));
        assert!(reason.contains(&format!("; {name} is a PyTorch file")), "{reason}");
        assert_eq!(nested_files(folder.path()).unwrap().len(), 1);
    }
}

#[test]
fn a_pickle_with_a_tensor_is_the_model_only_if_there_is_no_other() {
    let at_top = |other: (&str, &[u8])| {
        let folder = project_with(&[("net.pkl", PICKLE_WITH_TENSOR), other]);
        match PythonModelFormat::new(folder.path()).unwrap() {
            Some(PythonModelFormat::File(_, file)) => {
                file.file_name().unwrap().to_string_lossy().into_owned()
            }
            _ => String::new(),
        }
    };
    assert_eq!(at_top(("notes.txt", b"notes".as_slice())), "net.pkl");
    assert_eq!(at_top(("forest.pkl", PICKLE)), "forest.pkl");
    assert_eq!(at_top((crate::remote::REMOTE_FILE, b"{}".as_slice())), "");

    let nested = |files: &[(&str, &[u8])]| -> Vec<String> {
        let folder = project_with(files);
        nested_files(folder.path()).unwrap().into_iter().map(|file| file.name).collect()
    };
    assert!(nested(&[("net.pkl", PICKLE_WITH_TENSOR)]).is_empty());
    assert_eq!(nested(&[("models/net.pkl", PICKLE_WITH_TENSOR)]), ["models/net.pkl"]);
    for name in ["net.pkl", "models/net.pkl"] {
        assert_eq!(
            nested(&[(name, PICKLE_WITH_TENSOR), ("models/forest.pkl", PICKLE)]),
            ["models/forest.pkl"]
        );
    }
}
