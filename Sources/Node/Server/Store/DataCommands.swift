import CLISupport
import Commands
import Engine

struct DataCheckCommand: Command {
    var directory = ""
    var json = false
    var keyFile = ""

    static let page = HelpPage(
        name: "data check", summary: "Verify the records, archive and blobs of a data directory.",
        detail:
            "Changes nothing, and may run while the node runs. Exits with 0 if the data is intact, and with 1 if it is\n"
            + "damaged, or if --key-file lacks one of its keys.",
        examples: [
            ("data check data/node-1", "a node's directory"), ("data check backups/monday", "a backup"),
        ])
    static var flags: [Flag<Self>] {
        [
            jsonFlag(\.json),
            .value(
                "key-file", "FILE", \.keyFile, "Decrypt the data with this copy of the file `keys`", variable: false,
                Read.text),
        ]
    }
    static var operands: [Operand<Self>] { [Operand("DIR", \.directory, "A node's directory or a backup of one")] }

    func run() throws {
        try DirectoryLock.checkVersion(directory)
        try DirectoryCopy.checkSource(directory)
        let (report, purpose) = try DataReport.read(directory, keyFile: keyFile)
        if purpose == nil {
            printError("warning: \(directory)/lock is missing or damaged; a node that starts there takes a new id")
        }
        printOutput(json ? line(showJSON(report, purpose)) : checkText(report, directory: directory) + report.keyNote)
        guard report.isComplete, keyFile.isEmpty || !report.needsKey else { throw ExitCode.failure }
    }
}

struct DataShowCommand: Command {
    var directory = ""
    var json = false
    var keyFile = ""

    static let page = HelpPage(
        name: "data show", summary: "Show which node a data directory belongs to, and its size.",
        detail: "Changes nothing, and may run while the node runs.",
        examples: [("data show data/node-1", "as a table"), ("data show --json data/node-1", "for scripts")])
    static var flags: [Flag<Self>] {
        [
            jsonFlag(\.json),
            .value(
                "key-file", "FILE", \.keyFile, "Decrypt the data with this copy of the file `keys`", variable: false,
                Read.text),
        ]
    }
    static var operands: [Operand<Self>] { [Operand("DIR", \.directory, "A node's directory or a backup of one")] }

    func run() throws {
        let (report, purpose) = try DataReport.read(directory, keyFile: keyFile)
        printOutput(json ? line(showJSON(report, purpose)) : showText(report, purpose) + report.keyNote)
    }
}

struct DataBackupCommand: Command {
    var directory = ""
    var target = ""
    var acceptsMissingBlobs = false
    var keyFile = ""

    static let page = HelpPage(
        name: "data backup", summary: "Copy the data directory of a running or stopped node, and check the copy.",
        detail: """
            The copy holds everything that the node had acknowledged when the command started, except purged and
            erased events, and the old values of context and memory. A copy that fails the check is removed.
            """,
        examples: [("data backup data/node-1 backups/monday", "a point-in-time copy")])
    static var flags: [Flag<Self>] {
        [
            .toggle(
                "accept-missing-blobs", \.acceptsMissingBlobs, "Succeed even if the node lacks blobs", variable: false),
            .value(
                "key-file", "FILE", \.keyFile, "Decrypt the data with this copy of the file `keys`", variable: false,
                Read.text),
        ]
    }
    static var operands: [Operand<Self>] {
        [
            Operand("DIR", \.directory, "A node's directory"),
            Operand("TARGET", \.target, "The destination: a new or empty directory"),
        ]
    }

    func run() throws {
        let report = try DirectoryCopy.make(
            of: directory, at: target, as: .backup, acceptsLoss: false,
            .init(keyFile: keyFile, requiresBlobs: !acceptsMissingBlobs))
        report.warnIfPartial(directory)
        printOutput(
            """
            backed up \(directory) to \(target): \(report.size)
            to restore it: \(programName) data restore \(shellQuoted(target)) NEWDIR
            \(report.keyNote)
            """)
    }
}

struct DataRestoreCommand: Command {
    var source = ""
    var directory = ""
    var acceptsLoss = false
    var foundsCluster = false
    var pausesWork = false
    var resumesWork = false
    var options = DirectoryCopy.Options()

    static let page = HelpPage(
        name: "data restore", summary: "Create a node's data directory from a backup or a copied directory.",
        detail: """
            A node started on the new directory takes a new id, and serves once it has the newer data of its peers. If all
            nodes are lost, restore one with --new-cluster, and let the others join it. The backup is not changed.
            A node without such peers pauses all unfinished work of the backup, until you run hypha data resume.
            """,
        examples: [
            ("data restore backups/monday data/node-1", "then: hypha serve --data data/node-1"),
            ("data restore --new-cluster backups/monday data/node-1", "after the loss of all nodes"),
            ("data restore --new-cluster --resume backups/monday data/node-1", "and continue its work at once"),
            ("data restore --accept-loss backups/monday data/node-1", "even if the backup is damaged"),
        ])
    static var flags: [Flag<Self>] {
        [
            .toggle("accept-loss", \.acceptsLoss, "Restore the intact part of a damaged backup", variable: false),
            .toggle("new-cluster", \.foundsCluster, "Make the node the only voter of a new cluster", variable: false),
            .toggle("paused", \.pausesWork, "With --new-cluster: pause the work, as by default", variable: false),
            .toggle(
                "resume", \.resumesWork, "With --new-cluster: continue the work, and maybe repeat it", variable: false),
            .toggle("replace", \.options.replaces, "Move the contents of DIR to DIR/replaced-N first", variable: false),
            .value(
                "key-file", "FILE", \.options.keyFile, "Give the node this saved copy of the file `keys`",
                variable: false, Read.text),
            .toggle(
                "discard-unreadable", \.options.discardsUnreadable,
                "With --accept-loss: leave out messages whose key is lost", variable: false),
        ]
    }
    static var operands: [Operand<Self>] {
        [
            Operand("SOURCE", \.source, "A backup, or a copy of a node's directory"),
            Operand("DIR", \.directory, "The node's directory: new or empty, unless --replace is given"),
        ]
    }

    func run() throws {
        guard acceptsLoss || !options.discardsUnreadable else {
            throw Self.usageError(
                "--discard-unreadable loses messages; pass the keys with --key-file, or add --accept-loss")
        }
        guard !pausesWork || !resumesWork else { throw Self.usageError("--paused and --resume exclude each other") }
        guard foundsCluster || !pausesWork && !resumesWork else {
            throw Self.usageError(
                "--paused and --resume need --new-cluster; a node that joins a running cluster repeats no work")
        }
        let purpose: LockMark.State = !foundsCluster ? .renew : resumesWork ? .found : .foundPaused
        let report = try DirectoryCopy.make(of: source, at: directory, as: purpose, acceptsLoss: acceptsLoss, options)
        report.warnIfPartial(source)
        for damage in report.allDamage { printError("\(options.discardsUnreadable ? "lost" : "damaged"): \(damage)") }
        let pause =
            purpose == .foundPaused ? "its unfinished work waits until you run `\(programName) data resume`\n" : ""
        printOutput(
            """
            restored \(source) to \(directory): \(report.size)
            a node started on it \(foundsCluster ? "founds a new cluster" : "takes a new id"): \(programName) serve --data \(shellQuoted(directory))
            \(pause)\(report.keyNote)
            """)
    }
}

extension DataReport {
    fileprivate func warnIfPartial(_ path: String) {
        warnOfMissingBlobs(in: path)
        guard isPartial || tenants.contains(where: \.report.isPartial) else { return }
        printError("warning: \(path) lacks data, because its node was still joining; prefer a node that is healthy")
    }
}
