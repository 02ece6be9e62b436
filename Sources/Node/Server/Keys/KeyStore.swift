import CRDT
import CLISupport
import Commands
import Engine
import Glibc
import Gossip
import Transport

/// Stores the cluster's keys in the file `keys` of the data directory, which only its owner may read. Backups omit that
/// file, and have the `KeysetFile` instead. `keys` repeats its lines, so that one rename saves a rotation, and a copy of
/// `keys` is complete.
struct KeyStore {
    private static let replacedName = "keys.replaced"
    /// The number of consecutive replacements that can be undone.
    private static let maximumUndos = 8

    /// The data directory; empty for a node in memory, which keeps no keys.
    let directory: String
    private var path: String { "\(directory)/\(KeyFile.name)" }
    private var replacedPath: String { "\(directory)/\(Self.replacedName)" }

    private func storedFile() throws(Problem) -> KeyFile? {
        guard !directory.isEmpty, access(path, F_OK) == 0 else { return nil }
        return try KeyFile(at: path)
    }

    /// The stored keys; nil if there are none.
    func stored() throws -> Cluster.Secrets? { try storedFile().map(unwrapped) }

    private func unwrapped(_ file: KeyFile) throws -> Cluster.Secrets {
        var secrets = file.secrets
        try secrets.ring.unwrap(keysets(and: file.keysets))
        return secrets
    }

    /// The directory's keysets, and those of a key file. A node in memory gets its keyset from the cluster.
    private func keysets(and others: [WrappedKeyset]) throws -> [WrappedKeyset] {
        try directory.isEmpty ? [] : KeysetFile(in: directory).keysets + others
    }

    /// The keys with which `hypha cert` signs: those of the directory, or else the given ones.
    func secretsForSigning(_ source: KeySource) throws -> Cluster.Secrets? {
        if let stored = try stored() { return stored }
        guard let given = try source.read() else { return nil }
        guard let key = ClusterKey(given.key) else {
            throw Problem("invalid cluster key: a key starts with hyk1_ and has 53 characters")
        }
        var secrets = try Cluster.Secrets(KeyRing([key]), sealing: key.id)
        let file = try KeyFile.given(given.text, at: source.keyFile)
        try secrets.ring.unwrap(KeysetFile(in: directory).keysets + (file?.keysets ?? []))
        return secrets
    }

    /// The keys with which the `data` commands read the directory: the stored ones, those in `keyFile`, and the one in
    /// `HYPHA_KEY`. Nil if there are none. Nothing is saved.
    func secretsForReading(keyFile: String) throws -> Cluster.Secrets? { try offlineKeys(keyFile: keyFile).all }

    /// Like `secretsForReading`. `primary` is the first of these sources that is a file, without the others, which may belong
    /// to another cluster. `givesKeyset` is whether `keyFile` has a keyset of its own.
    func offlineKeys(keyFile: String) throws -> (all: Cluster.Secrets?, primary: Cluster.Secrets?, givesKeyset: Bool) {
        try DirectoryLock.checkVersion(directory)
        var sources = try stored().map { [$0] } ?? []
        let file = keyFile.isEmpty ? nil : try KeyFile(at: keyFile)
        if let given = try file.map(unwrapped) {
            // Two files of one cluster complete each other.
            if let own = sources.first, own.ring.keys.contains(where: { given.ring[$0.id] != nil }) {
                try given.ring.requireAgreement(with: own.ring, at: path)
                sources[0].ring.merge(given.ring)
            }
            sources.append(given)
        }
        let primary = sources.first
        if let given = try KeySource().key() {
            guard let key = ClusterKey(given) else {
                throw Problem("HYPHA_KEY is not a cluster key: a key starts with hyk1_ and has 53 characters")
            }
            sources.append(try Cluster.Secrets(KeyRing([key]), sealing: key.id))
        }
        var all = sources.first
        for key in sources.flatMap(\.ring.keys) { all?.ring.add(key) }
        let hasKeyset = all?.ring.keyset != nil
        try all?.ring.unwrap(KeysetFile(in: directory).keysets, onlyDataKeys: hasKeyset)
        return (all, primary, file?.keysets.isEmpty == false)
    }

    /// The keys for a node with these options: its stored keys and those that were given. A LAN node without any
    /// generates a key (`isNew`) or, if it joins a cluster, asks for that cluster's key. Nothing is saved, because the data
    /// may turn out to need other keys.
    func open(_ options: ServeCommand, log: Log) throws -> (secrets: Cluster.Secrets?, isNew: Bool) {
        let ownFile = try storedFile()
        let ownKeysets = ownFile?.keysets ?? []
        var secrets = try ownFile.map(unwrapped)
        // An operator may have copied the file here, and other users may be able to enter the directory.
        if secrets != nil { chmod(path, 0o600) }
        var source = KeySource()
        source.keyFile = options.keyFile
        var isNew = false
        let provided = try source.read()
        var given = provided?.key
        if options.replacesKeys, given == nil || directory.isEmpty {
            throw ServeCommand.usageError("--replace-keys needs --data, and the new key in HYPHA_KEY or --key-file")
        }
        if given == nil, secrets == nil, options.lan {
            if options.join.isEmpty {
                given = ClusterKey(random: SystemCipher.randomBytes(36), createdMs: WallClock.milliseconds()).text
                isNew = true
            } else {
                given = try Keyboard.secret(
                    "cluster key: ",
                    else: ServeCommand.usageError(
                        "the cluster key is missing: provide it in HYPHA_KEY or --key-file; `hypha key show` prints it "
                            + "on a machine of the cluster"))
            }
        }
        if let given {
            guard let key = ClusterKey(given, createdMs: isNew ? WallClock.milliseconds() : 0) else {
                throw ServeCommand.usageError(
                    "invalid cluster key: a key starts with hyk1_ and has 53 characters; `hypha key show` prints it on "
                        + "a machine of the cluster")
            }
            var ring = KeyRing([key])
            // A copy of the file `keys` also has the earlier keys, which restored data may need.
            let hasVariable = ProcessEnvironment.current.environment["HYPHA_KEY"]?.isEmpty == false
            let text = hasVariable ? try? ProcessEnvironment.current.readFile(options.keyFile) : provided?.text
            let file = try text.flatMap { try KeyFile.given($0, at: options.keyFile) }
            if let saved = file?.secrets.ring, saved[key.id] != nil {
                try ring.requireAgreement(with: saved, at: options.keyFile)
                ring.merge(saved)
            }
            if options.replacesKeys, let stored = secrets { secrets = try undoReplacement(of: key, in: stored) }
            if secrets?.ring.hasDropped(key.id) == true {
                // A container gets the same key at every start, also after a rotation.
                log(
                    .warning,
                    "the given key \(key.id) was dropped, so the stored keys are used; to undo a mistaken --replace-keys, "
                        + "start once more with that flag; otherwise replace the key by the one that "
                        + "`hypha key show` prints, because an empty node cannot join with it")
            } else {
                secrets = try combine(secrets, with: key, in: ring, replaces: options.replacesKeys)
                try secrets?.ring.unwrap(keysets(and: ownKeysets + (file?.keysets ?? [])))
            }
        }
        try KeysetFile(in: directory).requireKey(in: secrets, trustsKeys: !ownKeysets.isEmpty)
        secrets?.isOptional = options.isKeyOptional
        return (secrets, isNew)
    }

    private func combine(_ stored: Cluster.Secrets?, with key: ClusterKey, in given: KeyRing, replaces: Bool) throws
        -> Cluster.Secrets
    {
        guard stored?.ring[key.id]?.isDropped != true, given[key.id]?.isDropped != true else {
            throw ServeCommand.usageError("the key \(key.id) was dropped; `hypha key show` prints the current one")
        }
        guard let stored else { return try Cluster.Secrets(given, sealing: key.id) }
        try given.requireAgreement(with: stored.ring, at: path)
        guard stored.ring[key.id] != nil else {
            let replaced = try replacedFiles().flatMap(\.secrets.ring.live)
            return stored.replaced(
                by: given, sealing: key.id, isForced: replaces, locallyDropped: Set(replaced.map(\.id)))
        }
        var ring = stored.ring
        ring.merge(given)
        return try Cluster.Secrets(ring, sealing: ring[stored.sealing]?.isDropped == false ? stored.sealing : key.id)
    }

    /// Saves the keys for the next start, synchronously. Keys on trial are not saved.
    func save(_ secrets: Cluster.Secrets, isReplacement: Bool = false) throws(Problem) {
        guard !directory.isEmpty, secrets.trial == nil else { return }
        let keyset = WrappedKeyset.text(of: secrets.ring)
        try recordReplacement(by: secrets.ring, canBeUndone: isReplacement)
        // In this order, `keys` opens the other file after a crash in between.
        try write(KeyFile.heading + KeyChecksum.prepended(to: KeyFile.lines(of: secrets) + keyset), to: KeyFile.name)
        if !keyset.isEmpty { try write(keyset, to: KeysetFile.name) }
    }

    /// The versions of `keys` that `--replace-keys` has overwritten, oldest first.
    func replacedFiles() throws(Problem) -> [KeyFile] {
        guard access(replacedPath, F_OK) == 0 else { return [] }
        do {
            return try ProcessEnvironment.current.text(of: replacedPath).split(whereSeparator: \.isNewline)
                .split { $0.hasPrefix("#") && !$0.hasPrefix(KeyChecksum.prefix) }
                .map { try KeyFile($0.joined(separator: "\n"), at: replacedPath) }
        } catch {
            throw Problem(
                "\(replacedPath) is damaged or unreadable; delete it, and to undo a --replace-keys, replace the file "
                    + "`keys` by a saved copy or by that of any member")
        }
    }

    /// Keeps the stored keys if `--replace-keys` drops them. Any other drop may be an eviction, so it is final, and makes the
    /// earlier ones final too. So does a damaged file `keys`, which could hide a drop.
    private func recordReplacement(by ring: KeyRing, canBeUndone: Bool) throws(Problem) {
        let stored = try? storedFile()
        if let stored, !stored.secrets.ring.live.contains(where: { ring[$0.id]?.isDropped == true }) { return }
        if canBeUndone, let stored {
            let files = (try replacedFiles() + [stored]).suffix(Self.maximumUndos)
            try write(files.map { (file) throws(Problem) in try file.text() }.joined(), to: Self.replacedName)
        } else if unlink(replacedPath) != 0, errno != ENOENT {
            throw DirectoryPath.refusal("delete", replacedPath, errno)
        }
    }

    /// The keys and the keyset from before `--replace-keys` dropped this key; `stored` if it has not.
    private func undoReplacement(of key: ClusterKey, in stored: Cluster.Secrets) throws -> Cluster.Secrets {
        guard stored.ring.hasDropped(key.id) else { return stored }
        for file in try replacedFiles().reversed() {
            var ring = file.secrets.ring
            guard ring[key.id]?.secret == key.secret, ring.evictions == stored.ring.evictions else { continue }
            for later in stored.ring.keys where ring[later.id] == nil {
                // A full ring forgets a key of unknown age first, but this one still has to open the `KeysetFile`.
                let createdMs = later.createdMs == 0 ? WallClock.milliseconds() : later.createdMs
                ring.addDropped(later.id, content: later.content, createdMs: createdMs)
            }
            var secrets = try Cluster.Secrets(ring, sealing: file.secrets.sealing)
            try secrets.ring.unwrap(keysets(and: file.keysets))
            return secrets
        }
        return stored
    }

    /// Copies the keyset of another directory. Call it after copying the data, so that it has the keys of all of that.
    func copyKeyset(from source: String) throws {
        let current = try KeyStore(directory: source).stored().map { WrappedKeyset.text(of: $0.ring) } ?? ""
        if let text = current.isEmpty ? try KeysetFile(in: source).text : current {
            try write(text, to: KeysetFile.name)
        }
    }

    private func write(_ text: String, to name: String) throws(Problem) {
        let path = "\(directory)/\(name)"
        // Skip the write if nothing has changed, so that a node can start on a full disk.
        guard (try? ProcessEnvironment.current.readFile(path)) != text else { return }
        let temporary = path + ".new"
        unlink(temporary)
        let file = Glibc.open(temporary, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard file >= 0 else { throw DirectoryPath.refusal("make", temporary, errno) }
        defer { close(file) }
        guard writeFile(Array(text.utf8), to: file), fsync(file) == 0,
            rename(temporary, path) == 0
        else { throw DirectoryPath.refusal("write", path, errno) }
        let folder = try DirectoryPath.open(directory)
        fsync(folder)
        close(folder)
    }
}

extension Cluster.Secrets {
    /// The keys that were not dropped, starting with the one that is used for encryption.
    var liveKeys: [ClusterKey] { ring.live.filter { $0.id == sealing } + ring.live.filter { $0.id != sealing } }
}
