import CRDT
import Engine
import JSON
import Kit
import ModelAPI
import Tasks

extension DocumentKind {
    /// The responses that the workers of one task have received, by task id.
    static let modelRecordings = DocumentKind(rawValue: "model_recordings")
}

/// Replays model responses to the worker that takes over a task from a lost one, so that it reaches the same point
/// without paying again.
///
/// A response is recorded under the attempt's number, the hash of its request, and a stamp. The n-th request of a
/// worker gets the n-th recording of the same request that this worker has neither made nor received. A failed attempt
/// is followed by one with a higher number, which calls the model again: a response may have caused the failure.
struct Recordings: Sendable {
    /// The first token of the claim that last received the response with the same key.
    private static let receivers = Table(.modelRecordings, "receiver", FencingToken.jsonType)
    /// Holds raw bytes: the content type, a line feed, and the body.
    private static let responsePrefix = "response/"

    static let maximumResponseBytes = 512 << 10
    private static let maximumTaskBytes = 4 << 20, maximumTaskResponses = 1_000
    /// How long a task's recordings are kept after the last one.
    private static let keptMs: UInt64 = 3_600_000

    private let worker: TaskWorker
    private let request: String

    init(_ worker: TaskWorker, _ endpoint: ModelEndpoint, body: [UInt8]) {
        let seed = XXH64.hash(Array((endpoint.rawValue + (worker.incarnation?.text ?? "")).utf8).span.bytes)
        (self.worker, request) = (
            worker, "\(worker.attempt)/\(String(XXH64.hash(body.span.bytes, seed: seed), radix: 16))/"
        )
    }

    private var document: String { DocumentKind.modelRecordings.name(worker.task) }

    /// Takes the next recorded response to this request; nil if there is none.
    func replay(_ tx: inout Transaction) throws(NodeError) -> (contentType: String, body: [UInt8])? {
        for field in tx.documents.fields(of: document, prefix: Self.receivers.prefix + request) {
            let key = Name(field.name.dropping(bytes: Self.receivers.prefix.utf8.count))
            guard let receiver = try Self.receivers[key].value(in: [field]), receiver < worker.token,
                let bytes = tx.documents.value(of: Self.responsePrefix + key.text, in: document),
                let end = bytes.firstIndex(of: 10)
            else { continue }
            try tx.cluster.checkWritable()
            try tx.put(document, [Self.receivers[key].set(worker.token)])
            return (String(decoding: bytes[..<end], as: UTF8.self), Array(bytes[(end + 1)...]))
        }
        return nil
    }

    /// Records a response, unless the task's recordings are at their limit. Returns whether it did.
    func record(contentType: String, body: [UInt8], _ tx: inout Transaction) -> Bool {
        let size = Stored<Int>(.modelRecordings, "bytes", .count)
        let total = ((try? size.value(of: worker.task, tx)) ?? 0) + body.count
        guard total <= Self.maximumTaskBytes, tx.documents.fieldCount(of: document) < 2 * Self.maximumTaskResponses,
            tx.cluster.allows(.write)
        else { return false }
        let key = Name(request + "\(tx.cluster.uniqueStamp())")
        let response = DocumentMap.Change.set(
            field: Self.responsePrefix + key.text, value: Array(contentType.utf8) + [10] + body)
        // At the memory limit for documents, the next worker pays for the call again.
        return (try? tx.putOrCreate(document, [response, Self.receivers[key].set(worker.token), size.set(total)]))
            != nil
    }

    /// Deletes the recordings of a task that has ended, or that has made no call for an hour.
    static func check(_ task: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let document = DocumentKind.modelRecordings.name(task)
        guard let last = tx.documents.field("bytes", of: document) else { return .onChange }
        let isOver = try tx.with(Tasks.self) { try $0.isOver(task, $1) }
        guard isOver || last.wallMs + keptMs <= tx.nowMs,
            tx.cluster.coordinator(of: document, preferred: last.stamp.replica) == tx.cluster.me
        else { return NextCheck(atMs: tx.nowMs + 10_000, isLive: true) }
        try tx.put(document, [.remove])
        return .onChange
    }
}
