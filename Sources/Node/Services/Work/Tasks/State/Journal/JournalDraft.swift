import JSON
import ServiceKit

/// The entries of the next commit of a line, and the rules for those that a worker sends (docs/reference/journal.md).
struct JournalDraft {
    /// The purposes of a journal's room, with their limits in steps of the `Meter`. A node parses a whole journal in one
    /// turn. Each purpose has room beyond the one before it, so a full journal can still come to an orderly end.
    enum Room: Int {
        case work = 1_500_000
        /// Records that an operation was refused or has failed.
        case ending = 1_520_000
        case cleanup = 1_620_000
        case attempt = 1_670_000
    }

    /// The weight that is set aside for the outcome of each open wait.
    private static let outcomeWeight = 50
    /// The last part of the room for work, which is for the results of steps that are already running.
    private static let runningStepsWeight = 100_000
    private static let maximumMetadataBytes = 4 << 10

    let line: JournalLine
    private let author: Name
    private(set) var entries: [JournalEntry] = []
    /// The indices of the entries that begin a wait.
    private(set) var beginnings: [Int] = []
    /// The index of the first entry that may not use reserved room.
    private(set) var firstWork: Int?
    private(set) var byteCount = 0
    private var weight: Int
    /// The operations as this commit leaves them. One that is reset has that status.
    private var changed: [Name: JournalEntry] = [:]

    /// Checks a worker's entries, each against the line and the entries before it.
    ///
    /// - Throws: 400 or 413, with the entry as the error's field.
    init(_ given: [JournalEntry], by author: Name, after line: JournalLine, isRunning: (_ child: Name) -> Bool)
        throws(NodeError)
    {
        (self.line, self.author, weight) = (line, author, Self.usedRoom(of: line))
        for (at, entry) in given.enumerated() {
            do throws(NodeError) {
                try Self.checkFields(of: entry)
                guard entry.kind != .restart || given.count == 1 else {
                    throw .invalid("a restart must be the only entry of its request")
                }
                if entry.kind == .restart { restart(with: entry.input, isRunning) } else { try add(entry.scrubbed) }
            } catch {
                throw error.located(at: "entries[\(at)]")
            }
        }
    }

    var isRestart: Bool { entries.first?.kind == .restart }

    func changes(_ operation: Name) -> Bool { changed[operation] != nil }

    mutating func setChild(_ child: Name, at index: Int) { entries[index].child = child }

    /// Completes the entry of a restart.
    mutating func retain(_ messages: [RetainedMessage]) { entries[0].messages = messages }

    /// Adds the outcome of an open wait, or a failure in its place if the journal has no room for it. Returns false,
    /// and adds nothing, if the commit has other entries and would exceed `maximumBytes`.
    mutating func add(outcome: JournalEntry, of wait: JournalEntry, maximumBytes: Int) -> Bool {
        var (outcome, size) = (outcome, Self.size(of: outcome))
        let room: Room = wait.isCleanup || wait.isShielded ? .cleanup : .work
        if size.weight > Self.outcomeWeight, weight + size.weight > room.rawValue {
            outcome = wait.ending(.failed, WorkFailure(.limit, "the journal has no room for its outcome"))
            size = Self.size(of: outcome)
        }
        guard entries.isEmpty || byteCount + size.bytes <= maximumBytes else { return false }
        (weight, byteCount) = (weight + size.weight - Self.outcomeWeight, byteCount + size.bytes)
        entries.append(outcome)
        return true
    }

    private mutating func add(_ entry: JournalEntry) throws(NodeError) {
        var (entry, known) = (entry, changed[entry.name] ?? line.operations[entry.name]?.entry)
        entry.author = author
        if !entry.kind.isOperation || known?.status == .reset { known = nil }
        if entry.kind.isOperation { try Self.checkTransition(from: known, to: entry) }
        if known == nil, entry.kind.isWait, entry.status == .open {
            beginnings.append(entries.count)
            weight += Self.outcomeWeight
        }
        // The child has the input.
        if entry.kind == .call { entry.input = nil }
        known?.update(with: entry)
        let (operation, size) = (known ?? entry, Self.size(of: entry))
        let room = Self.room(for: operation)
        (weight, byteCount) = (weight + size.weight, byteCount + size.bytes)
        guard weight <= room.rawValue else { throw Self.noRoom(for: entry) }
        if room == .work, firstWork == nil { firstWork = entries.count }
        if entry.kind.isOperation { changed[entry.name] = operation }
        entries.append(entry)
    }

    /// The root of the next line keeps the latest attempt's settings, so a cancellation can still be cleaned up.
    private mutating func restart(with input: JSONValue?, _ isRunning: (_ child: Name) -> Bool) {
        var entry = JournalEntry("restart", .restart, .completed)
        (entry.input, entry.value, entry.author) = (input, .number(line.restarts + 1), author)
        (entry.timeoutMs, entry.version) = (line.attempt?.timeoutMs, line.attempt?.version)
        entry.carryOver(from: line, isRunning: isRunning)
        entries = [entry]
    }

    /// Refuses an entry that the node is about to write on an agent's behalf.
    static func checkRoom(for entry: JournalEntry, after line: JournalLine) throws(NodeError) {
        guard line.weight + size(of: entry).weight <= Room.work.rawValue else { throw noRoom(for: entry) }
    }

    /// Whether a worker should begin no further step. The node learns of a step only after it has had its effect.
    static func isNearlyFull(_ line: JournalLine) -> Bool {
        usedRoom(of: line) > Room.work.rawValue - runningStepsWeight
    }

    private static func usedRoom(of line: JournalLine) -> Int { line.weight + outcomeWeight * line.openWaitNames.count }

    private static func noRoom(for entry: JournalEntry) -> NodeError {
        NodeError(.tooLarge, "the journal has no room for \(entry.name.shown); restart the function, or split its work")
    }

    private static func room(for operation: JournalEntry) -> Room {
        if operation.kind == .attempt { return .attempt }
        // A function may catch refusals in a loop.
        if operation.status == .failed, operation.error?.code == .limit { return .ending }
        if operation.isCleanup || operation.isShielded { return .cleanup }
        switch operation.status {
        case .open, .completed: return .work
        case .failed, .reset: return .ending
        case .cancelled, .abandoned: return .cleanup
        }
    }

    private static func size(of entry: JournalEntry) -> (bytes: Int, weight: Int) {
        let text = entry.encoded()
        return (text.count, Meter.steps(toParse: text.span.bytes))
    }

    // MARK: - Rules

    private static func checkFields(of entry: JournalEntry) throws(NodeError) {
        func refuse(_ field: String, if isWrong: Bool, _ problem: @autoclosure () -> String) throws(NodeError) {
            if isWrong { throw .invalid(field: field, problem()) }
        }
        let (kind, status) = (entry.kind, entry.status)
        try refuse("kind", if: kind == .accept, "only the node writes it; resume the execution with accept")
        try refuse("status", if: !kind.isOperation && status != .completed, "expected completed for this kind")
        try refuse("status", if: kind == .marker && status == .open, "a marker is never open")
        try refuse("written_by", if: entry.author != nil, "only the node sets it")
        try refuse("execution_id", if: entry.child != nil, "only the node sets it")
        try refuse("consumed", if: !entry.consumed.isEmpty, "only the node sets it")
        try refuse("events", if: !entry.events.isEmpty, "only the node sets it")
        try refuse("survivors", if: !entry.survivors.isEmpty, "only the node sets it")
        try refuse("messages", if: !entry.messages.isEmpty, "only the node sets it")
        try refuse("value", if: entry.value != nil && status != .completed, "needs the status completed")
        try refuse("error", if: entry.error != nil && status == .completed, "excludes the status completed")
        try refuse("version", if: entry.version != nil && kind != .attempt, "only an attempt has one")
        try refuse("topic", if: entry.topic != nil && kind != .receive, "only a receive has one")
        try refuse("detached", if: entry.isDetached && kind != .call, "only a call can be detached")
        try refuse(
            "timeout_ms", if: entry.timeoutMs != nil && ![.sleep, .receive, .question, .attempt].contains(kind),
            "only a sleep, a receive, a question or an attempt has one")
        try refuse(
            "metadata", if: entry.metadata?.encoded().count ?? 0 > maximumMetadataBytes,
            "may have at most \(maximumMetadataBytes) bytes")
    }

    /// `known` is nil if the line has no such operation.
    private static func checkTransition(from known: JournalEntry?, to entry: JournalEntry) throws(NodeError) {
        guard entry.status != .reset else { return }
        if let known, known.kind != entry.kind {
            throw .invalid(field: "kind", "\(entry.name.shown) is a \(known.kind.rawValue); choose another name")
        }
        if let known, known.status != .open, entry.status != .abandoned {
            let isSame = (entry.value ?? known.value) == known.value && (entry.error ?? known.error) == known.error
            guard entry.status != known.status || !isSame else { return }
            throw .invalid(
                "\(entry.name.shown) is \(known.status.rawValue), and an outcome never changes; reset it first")
        }
        switch entry.status {
        case .open where known == nil && entry.kind == .sleep && entry.timeoutMs == nil:
            throw .invalid(field: "timeout_ms", "required, the length of the sleep")
        case .open where known == nil && entry.kind == .question && entry.input == nil:
            throw .invalid(field: "input", "required, the question")
        case .failed where entry.error == nil: throw .invalid(field: "error", "required for the status failed")
        case .completed where entry.kind.isWait && entry.kind != .sleep,
            .failed where entry.kind.isWait && known != nil && entry.error?.code != .timeout:
            throw .invalid(field: "status", "the node writes the outcome of a \(entry.kind.rawValue); collect it")
        case .open, .completed, .failed, .cancelled, .abandoned, .reset: return
        }
    }
}

extension JournalLine {
    /// The commit that a request has written, if no entry has followed it.
    func commit(repeatedBy request: String, after parent: JournalCommit.ID?) -> JournalCommit? {
        commits.last { !$0.entries.isEmpty }.flatMap { $0.request == request && $0.parent == parent ? $0 : nil }
    }
}

extension JournalEntry {
    /// The entry that ends this operation without a value.
    func ending(_ status: Status, _ failure: WorkFailure? = nil) -> JournalEntry {
        var entry = JournalEntry(name, kind, status)
        entry.error = failure
        entry.error?.step = name
        return entry
    }

    fileprivate var scrubbed: JournalEntry {
        var entry = self
        entry.error = error?.scrubbed
        entry.preview = preview.map { SecretScrubber.clean($0) }
        // The mark can be longer than the secret that it replaces.
        while entry.preview?.utf8.count ?? 0 > Self.maximumPreviewBytes { entry.preview?.unicodeScalars.removeLast() }
        return entry
    }
}
