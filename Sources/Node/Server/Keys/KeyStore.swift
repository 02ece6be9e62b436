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
    private static let heading =
        "# The keys of a Hypha cluster. Keep this file secret: each key gives full access to the cluster.\n"
    private static let replacedName = "keys.replaced"
    /// The number of consecutive replacements that can be undone.
    private static let maximumUndos = 8

    /// The data directory; empty for a node in memory, which keeps no keys.
    let directory: String
    /// Whether the directory's data is about to found a new cluster, after `hypha data restore --new-cluster`.
    var foundsCluster = false
    private var path: String { "\(directory)/keys" }
    private var storedText: String { directory.isEmpty ? "" : (try? ProcessEnvironment.current.readFile(path)) ?? "" }

    /// The stored keys; nil if there are none.
    func stored() throws -> Cluster.Secrets? {
        guard !directory.isEmpty, access(path, F_OK) == 0 else { return nil }
        return try secrets(inFile: path)
    }

    /// The keys in a copy of the file `keys`, or in a file with a single key; nil if it is empty.
    private func secrets(inFile path: String) throws -> Cluster.Secrets? {
        let text = try ProcessEnvironment.current.text(of: path)
        let (ring, first) = try Self.read(text, path)
        var secrets = try first.map { try Self.secrets(ring, sealing: $0) }
        try secrets?.ring.unwrap(keysets(andIn: text))
        return secrets
    }

    /// The directory's keysets, and those in the text of a key file. A directory that is empty, or whose upgrade is not
    /// finished, must not take a keyset from a newer file: its node would use it alone, and could not go back. The founder of a
    /// restored cluster is the exception, because no peer can give it the authority that the clients trust.
    private func keysets(andIn text: String) throws -> [WrappedKeyset] {
        guard !directory.isEmpty else { return [] }
        let file = try KeysetFile(in: directory)
        guard foundsCluster || file.text != nil || DirectoryLock.format(directory) >= Keyset.firstVersion else {
            return []
        }
        return file.keysets + WrappedKeyset.all(in: text)
    }

    /// The keys with which `hypha cert` signs: those of the directory, or else the given ones.
    func secretsForSigning(_ source: KeySource) throws -> Cluster.Secrets? {
        if let stored = try stored() { return stored }
        guard let given = try source.read() else { return nil }
        guard let key = ClusterKey(given.key) else {
            throw Problem("invalid cluster key: a key starts with hyk1_ and has 53 characters")
        }
        var secrets = try Self.secrets(KeyRing([key]), sealing: key.id)
        try secrets.ring.unwrap(KeysetFile(in: directory).keysets + WrappedKeyset.all(in: given.text))
        return secrets
    }

    private static func secrets(_ ring: KeyRing, sealing: ClusterKey.ID) throws -> Cluster.Secrets {
        Cluster.Secrets(ring, sealing: sealing, cipher: SystemCipher(library: try OpenSSL.shared.get()))
    }

    /// The keys with which the `data` commands read the directory: the stored ones, those in `keyFile`, and the one in
    /// `HYPHA_KEY`. Nil if there are none. Nothing is saved.
    func secretsForReading(keyFile: String) throws -> Cluster.Secrets? { try offlineKeys(keyFile: keyFile).all }

    /// Like `secretsForReading`. `primary` is the first of these sources that is a file, without the others, which may belong
    /// to another cluster.
    func offlineKeys(keyFile: String) throws -> (all: Cluster.Secrets?, primary: Cluster.Secrets?) {
        try DirectoryLock.checkVersion(directory)
        var sources = try stored().map { [$0] } ?? []
        if !keyFile.isEmpty {
            guard let given = try secrets(inFile: keyFile) else {
                throw Problem("\(keyFile) contains no cluster key")
            }
            // Two files of one cluster complete each other.
            if let own = sources.first, own.ring.keys.contains(where: { given.ring[$0.id] != nil }) {
                sources[0].ring.merge(given.ring)
            }
            sources.append(given)
        }
        let primary = sources.first
        if let given = try KeySource().key() {
            guard let key = ClusterKey(given) else {
                throw Problem("HYPHA_KEY is not a cluster key: a key starts with hyk1_ and has 53 characters")
            }
            sources.append(try Self.secrets(KeyRing([key]), sealing: key.id))
        }
        var all = sources.first
        for key in sources.flatMap(\.ring.keys) { all?.ring.add(key) }
        let hasKeyset = all?.ring.keyset != nil
        try all?.ring.unwrap(KeysetFile(in: directory).keysets, onlyDataKeys: hasKeyset)
        return (all, primary)
    }

    /// The keys for a node with these options: its stored keys and those that were given. A LAN node without any
    /// generates a key (`isNew`) or, if it joins a cluster, asks for that cluster's key. Nothing is saved, because the data
    /// may turn out to need other keys.
    func open(_ options: ServeCommand, log: Log) throws -> (secrets: Cluster.Secrets?, isNew: Bool) {
        var secrets = try stored()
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
            let file = hasVariable ? try? ProcessEnvironment.current.readFile(options.keyFile) : provided?.text
            if let file, let (saved, _) = try? Self.read(file, options.keyFile), saved[key.id] != nil {
                ring.merge(saved)
            }
            if options.replacesKeys, let stored = secrets { secrets = try undoReplacement(of: key, in: stored) }
            if secrets?.ring[key.id]?.isDropped == true {
                // A container gets the same key at every start, also after a rotation.
                log(
                    .warning,
                    "the given key \(key.id) was dropped, so the stored keys are used; to undo a mistaken --replace-keys, "
                        + "start once more with that flag; otherwise replace the key by the one that "
                        + "`hypha key show` prints, because an empty node cannot join with it")
            } else {
                secrets = try combine(secrets, with: key, in: ring, replaces: options.replacesKeys)
                try secrets?.ring.unwrap(keysets(andIn: storedText + "\n" + (file ?? "")))
            }
        }
        try KeysetFile(in: directory).requireKey(in: secrets)
        secrets?.isOptional = options.isKeyOptional
        return (secrets, isNew)
    }

    private func combine(_ stored: Cluster.Secrets?, with key: ClusterKey, in given: KeyRing, replaces: Bool) throws
        -> Cluster.Secrets
    {
        guard stored?.ring[key.id]?.isDropped != true, given[key.id]?.isDropped != true else {
            throw ServeCommand.usageError("the key \(key.id) was dropped; `hypha key show` prints the current one")
        }
        guard let stored else { return try Self.secrets(given, sealing: key.id) }
        guard let known = stored.ring[key.id] else {
            let replaced = replacedTexts.flatMap { (try? Self.read($0, Self.replacedName))?.0.live ?? [] }
            return stored.replaced(
                by: given, sealing: key.id, isForced: replaces, locallyDropped: Set(replaced.map(\.id)))
        }
        guard known.secret == key.secret else {
            throw Problem(
                "the given key \(key.id) differs from the key with that id in \(path); check it for a typing error, and if "
                    + "it is correct, replace that file by a saved copy or by that of any member")
        }
        var ring = stored.ring
        ring.merge(given)
        return try Self.secrets(ring, sealing: ring[stored.sealing]?.isDropped == false ? stored.sealing : key.id)
    }

    /// Saves the keys for the next start, synchronously. Keys on trial are not saved.
    func save(_ secrets: Cluster.Secrets, isReplacement: Bool = false) throws(Problem) {
        guard !directory.isEmpty, secrets.trial == nil else { return }
        let keyset = WrappedKeyset.text(of: secrets.ring)
        try recordReplacement(by: secrets.ring, canBeUndone: isReplacement)
        // In this order, `keys` opens the other file after a crash in between.
        try write(Self.heading + Self.text(secrets) + keyset, to: "keys")
        if !keyset.isEmpty { try write(keyset, to: KeysetFile.name) }
    }

    /// Saves the keys of restored data of this cluster version. Data from before keysets gets no `KeysetFile`, because the
    /// earlier release may still run on it, and would not keep that file current.
    func saveRestored(_ secrets: Cluster.Secrets, version: UInt8) throws(Problem) {
        guard version < Keyset.firstVersion else { return try save(secrets) }
        try write(Self.heading + Self.text(secrets) + WrappedKeyset.text(of: secrets.ring), to: "keys")
    }

    /// The versions of `keys` that `--replace-keys` has overwritten, oldest first.
    private var replacedTexts: [String] {
        let text = (try? ProcessEnvironment.current.readFile("\(directory)/\(Self.replacedName)")) ?? ""
        return text.split(whereSeparator: \.isNewline).split { $0.hasPrefix("#") }.map {
            $0.joined(separator: "\n") + "\n"
        }
    }

    /// Keeps the stored keys if `--replace-keys` drops them. Any other drop may be an eviction, so it is final, and makes the
    /// earlier ones final too.
    private func recordReplacement(by ring: KeyRing, canBeUndone: Bool) throws(Problem) {
        let text = storedText
        guard let (stored, first) = try? Self.read(text, path), let first,
            stored.live.contains(where: { ring[$0.id]?.isDropped == true })
        else { return }
        if canBeUndone, let secrets = try? Self.secrets(stored, sealing: first) {
            let latest = Self.text(secrets) + WrappedKeyset.all(in: text).map { $0.line + "\n" }.joined()
            let texts = (replacedTexts + [latest]).suffix(Self.maximumUndos)
            try write(texts.map { Self.heading + $0 }.joined(), to: Self.replacedName)
        } else if unlink("\(directory)/\(Self.replacedName)") != 0, errno != ENOENT {
            throw DirectoryPath.refusal("delete", "\(directory)/\(Self.replacedName)", errno)
        }
    }

    /// The keys and the keyset from before `--replace-keys` dropped this key; `stored` if it has not.
    private func undoReplacement(of key: ClusterKey, in stored: Cluster.Secrets) throws -> Cluster.Secrets {
        guard stored.ring[key.id]?.isDropped == true else { return stored }
        for text in replacedTexts.reversed() {
            var (ring, first) = try Self.read(text, "\(directory)/\(Self.replacedName)")
            guard ring[key.id]?.secret == key.secret, ring.evictions == stored.ring.evictions else { continue }
            for later in stored.ring.keys where ring[later.id] == nil {
                ring.addDropped(later.id, content: later.content, createdMs: later.createdMs)
            }
            var secrets = try Self.secrets(ring, sealing: first ?? key.id)
            try secrets.ring.unwrap(keysets(andIn: text))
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

    /// One line for each key, the active one first; then dropped keys and evicted members.
    private static func text(_ secrets: Cluster.Secrets) -> String {
        let dropped = secrets.ring.keys.filter(\.isDropped)
        return
            (secrets.liveKeys.map { "\($0.text) \($0.createdMs)" }
            + dropped.map { "dropped \($0.id) \($0.createdMs) \(Base64URL.encode($0.content))" }
            + secrets.ring.evictions.map { "evicted \($0.member) \($0.number)" }).map { $0 + "\n" }.joined()
    }

    private static func read(_ text: String, _ path: String) throws(Problem) -> (KeyRing, ClusterKey.ID?) {
        var ring = KeyRing()
        var first: ClusterKey.ID?
        for (number, line) in text.split(omittingEmptySubsequences: false, whereSeparator: \.isNewline).enumerated() {
            let words = line.split(separator: " ").map { String($0) }
            guard let word = words.first, !word.hasPrefix("#"), word != WrappedKeyset.label else { continue }
            let last = words.last ?? ""
            if let key = ClusterKey(word, createdMs: UInt64(last) ?? 0) {
                ring.add(key)
                first = first ?? key.id
            } else if word == "dropped", words.count >= 3, let id = ClusterKey.ID(words[1]) {
                // Keep the dropped key's content, so that data encrypted with it stays readable.
                let content = words.count > 3 ? try? Base64URL.decode(Array(words[3].utf8).span.bytes) : nil
                ring.addDropped(id, content: content ?? [], createdMs: UInt64(words[2]) ?? 0)
            } else if word == "evicted", words.count == 3, let member = UInt64(words[1], radix: 16),
                let order = UInt64(last)
            {
                ring.evict(ReplicaID(member), number: order)
            } else {
                throw Problem(
                    "\(path):\(number + 1): invalid key; replace the file by a saved copy, or by the file `keys` of any member"
                )
            }
        }
        return (ring, first)
    }
}

extension Cluster.Secrets {
    /// Whether the keys on the disk include a keyset, or the data keys of one.
    var storesKeyset: Bool { !(trial?.stored ?? ring).dataKeys.isEmpty }

    /// The keys that were not dropped, starting with the one that is used for encryption.
    var liveKeys: [ClusterKey] { ring.live.filter { $0.id == sealing } + ring.live.filter { $0.id != sealing } }
}
