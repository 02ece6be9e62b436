import Accounts
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Collects the small pieces of a task's output, and publishes them together.
struct Outputs: ~Copyable, Sendable {
    private var buffers: [Name: OutputBuffer] = [:]

    func publish(
        _ type: String, _ task: Name, _ fields: [(key: String, value: JSONValue)], like output: OutputBuffer,
        _ tx: inout Transaction
    ) throws(NodeError) {
        var fields = fields
        if let incarnation = output.incarnation { fields.append(incarnation.eventField) }
        let data = JSONValue.object([("task_id", .name(task)), ("token", output.token.json)] + fields)
        let event = try tx.chargingBlobs(to: Owner(tx.documents.owner(of: output.document))) {
            try $0.publish(
                topic: TaskFeed.topic(of: task, .output), type, source: output.agent, correlation: task,
                subject: output.subject, readers: output.readers, as: .content, data)
        }
        Attachments.add(event, with: data, to: output.document, created: output.created, &tx)
    }

    /// The first piece is published at once; those that follow soon are collected. A piece that refers to a blob never
    /// waits, so that its agent gets the error if the owner of the task has no room for it.
    mutating func add(
        _ piece: JSONValue, to task: Name, like empty: OutputBuffer, _ tx: inout Transaction
    ) throws(NodeError) {
        if buffers[task]?.token != empty.token || buffers[task]?.origin != empty.origin { flush(task, &tx) }
        var output = buffers[task] ?? empty
        output.pieces.append(piece)
        output.bytes += piece.encoded().count
        if output.due <= tx.now || output.bytes > OutputBuffer.maximumBytes || piece.hasBlobReference {
            try publish("chunk", task, output.fields, like: output, &tx)
            output = empty.next(after: tx.now)
        }
        buffers[task] = output
    }

    /// Publishes the buffered output of a task.
    mutating func flush(_ task: Name, _ tx: inout Transaction) {
        guard let output = buffers.removeValue(forKey: task), !output.pieces.isEmpty else { return }
        do throws(NodeError) {
            try publish("chunk", task, output.fields, like: output, &tx)
        } catch {
            tx.log(.warning, "task \(task.shown): cannot publish its output: \(error.message)")
        }
    }

    /// Publishes the buffers that are due.
    mutating func flushOutputs(_ tx: inout Transaction) {
        guard !buffers.isEmpty else { return }
        for (task, output) in buffers.filter({ $0.value.due <= tx.now }).sorted(by: { $0.key < $1.key }) {
            flush(task, &tx)
            if !output.pieces.isEmpty { buffers[task] = output.next(after: tx.now) }
        }
    }

    var wake: Instant? { buffers.values.map(\.due).min() }

    mutating func discard(_ task: Name) { buffers[task] = nil }
}

/// The pieces of a task's output that wait to be published together, on `hypha.tasks.<id>.output`.
struct OutputBuffer: Sendable {
    /// The shortest time between two events of one task, in milliseconds.
    static let pauseMs: UInt64 = 200
    /// A larger buffer is published at once.
    static let maximumBytes = 64 << 10

    let agent: Name
    /// See `TaskState.subject`.
    let subject: Name
    let readers: EventReaders
    /// The document that contains the task.
    let document: String
    let created: HybridTimestamp, incarnation: WorkIncarnation?
    /// The first token of the attempt.
    let token: FencingToken
    var due: Instant
    var origin = OutputOrigin()
    var pieces: [JSONValue] = []
    var bytes = 0

    /// An empty buffer that collects the pieces of the next pause.
    func next(after now: Instant) -> OutputBuffer {
        OutputBuffer(
            agent: agent, subject: subject, readers: readers, document: document, created: created,
            incarnation: incarnation,
            token: token,
            due: now.advanced(milliseconds: Self.pauseMs), origin: origin)
    }

    /// The fields of the event. Pieces that are all text are joined.
    var fields: [(key: String, value: JSONValue)] {
        let texts = pieces.compactMap(\.string)
        let content: (key: String, value: JSONValue) =
            texts.count == pieces.count ? ("text", .string(texts.joined())) : ("data", .array(pieces))
        guard let step = origin.step else { return [content] }
        return [("step", .name(step)), ("try", .number(origin.tryNumber)), content]
    }
}
