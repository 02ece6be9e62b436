import Blobs
import CRDT
import Engine
import Gossip
import JSON
import NodeCore

/// Uploads blobs, writes and deletes references to them, and records the responses for the checks in
/// `BlobInvariants.swift` and `BlobResponses.swift`. Only `expect` waits for responses.
///
/// Each written value has the number of its write, so a later read shows which writes still exist.
final class BlobClient {
    /// A place that stores a reference.
    enum Holder: Hashable {
        case key(String)
        case event(PostedID)
        case message(PostedID)
        /// The result of a claimed task.
        case task(String, token: Int)
    }

    struct Write {
        let blob: BlobDigest
        let holder: Holder
        var acknowledgement: Acknowledgement?
    }

    /// The name of the client's agent, skill, context namespace and topic.
    static let name = "files"
    /// How long after a fault a node may still be unavailable.
    private static let recoveryUs: UInt64 = 10_000_000

    unowned let cluster: Cluster
    /// The index is the number of the write.
    private(set) var writes: [Write] = []
    /// The holders for which an overwrite or a deletion was requested.
    private(set) var changedHolders: Set<Holder> = []
    /// The blobs for which a deletion was requested.
    private(set) var deletedBlobs: Set<BlobDigest> = []
    private(set) var hasPurged = false
    private(set) var taskIDs: [String] = []
    /// Where and when each task was posted.
    private(set) var taskPosts: [String: (node: Int, at: UInt64)] = [:]
    /// The claimed tasks that wait for a result.
    var claimedTasks: [Holder] = []
    private var uploadCount = 0
    private var pendingCount = 0
    private var responses: [Response] = []
    /// `Cluster.interruptions` when it was last read, and the last time at which a fault was noticed.
    private var disturbance = (count: 0, at: UInt64(0))
    /// The first time at which all nodes had run undisturbed for long enough to know each other.
    private(set) var acquaintedAt: UInt64?

    init(_ cluster: Cluster) { self.cluster = cluster }

    private func send(
        _ request: Request, _ body: String = "", ack level: AckLevel = .local, to node: Node,
        _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }
    ) {
        noteDisturbance()
        pendingCount += 1
        cluster.send(request, body, by: node.operatorCredential, ack: level, to: node) {
            [self] (response) throws(Violation) in
            pendingCount -= 1
            responses.append(response)
            try handle(response)
        }
    }

    /// Sends a request about a blob, and checks a refusal.
    private func send(
        _ request: Request, _ body: String = "", as attempt: Attempt,
        _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }
    ) {
        send(request, body, ack: attempt.level, to: attempt.node) { [self] (response) throws(Violation) in
            if !response.isSuccess { try checkRefusal(response, of: attempt) }
            try handle(response)
        }
    }

    private func noteDisturbance() {
        let now = cluster.now
        if cluster.isInterrupted || cluster.isDegraded || disturbance.count != cluster.interruptions {
            disturbance = (cluster.interruptions, now)
        }
        disturbance.at = cluster.nodes.map(\.startedAt).reduce(disturbance.at, max)
        if acquaintedAt == nil, now >= disturbance.at + Self.recoveryUs { acquaintedAt = now }
    }

    /// Whether a fault, or the start or stop of a node, may have affected a request that was sent at this time.
    func wasDisturbed(since sentAt: UInt64) -> Bool {
        noteDisturbance()
        return sentAt < disturbance.at + Self.recoveryUs
    }

    /// For scenarios: waits for the responses to all requests since the last call, and expects these statuses.
    func expect(_ statuses: Range<Int> = 200..<300, _ invariant: String = "a valid request succeeds") throws(Violation)
    {
        try cluster.awaitMoment("a request gets a response") { pendingCount == 0 }
        for response in exchange(&responses, with: []) where !statuses.contains(response.status) {
            throw Violation(invariant, "node \(response.source.node): \(response.status) \(response.json)")
        }
    }

    // MARK: Blobs

    /// Uploads new bytes, or those of an earlier upload.
    @discardableResult
    func upload(again earlier: BlobDigest? = nil, ack level: AckLevel = .local, at node: Node) -> BlobDigest {
        uploadCount += 1
        let text = String(repeating: "file \(uploadCount) of \(cluster.seed)\n", count: 1 + uploadCount % 40)
        let file = earlier.flatMap { cluster.blobs.uploads[$0] } ?? BlobFolder.File(Array(text.utf8), owner: .operator)
        let request = Request.post("/api/blobs").attaching(BlobUpload.received(cluster.blobs.stage(file)))
        let attempt = attempt(.upload, file.info.digest, ack: level, at: node)
        send(request, as: attempt) { [self] (response) throws(Violation) in
            guard response.isSuccess else { return }
            cluster.statistics.add(.blobUploads)
            try checkCopies(cluster.acknowledgement(of: response, at: level).copies, after: attempt)
        }
        return file.info.digest
    }

    func download(_ blob: BlobDigest, at node: Node) {
        send(.get("/api/blobs/\(blob.description)"), as: attempt(.download, blob, at: node)) {
            [self] (response) throws(Violation) in
            guard response.isSuccess else { return }
            guard node.blobs.files[blob] != nil else {
                throw Violation("a node begins a download only if it has the file", "\(blob) at node \(node.index)")
            }
            _ = cluster.serve(blob, at: node)
        }
    }

    func delete(_ blob: BlobDigest, at node: Node) {
        deletedBlobs.insert(blob)
        send(.delete("/api/blobs/\(blob.description)"), as: attempt(.delete, blob, at: node))
    }

    // MARK: References

    /// Stores a reference. `acknowledged` is called if the write succeeds.
    func write(
        _ blob: BlobDigest, to holder: Holder, statesSize: Bool = true, ack level: AckLevel = .local, at node: Node,
        acknowledged: @escaping () -> Void = {}
    ) {
        let (number, attempt) = (writes.count, attempt(.write(holder), blob, ack: level, at: node))
        let size = statesSize ? #","size":\#(cluster.blobs.uploads[blob]!.info.size)"# : ""
        if writes.contains(where: { $0.holder == holder }) { changedHolders.insert(holder) }
        writes.append(Write(blob: blob, holder: holder))
        let (request, body) = holder.write(#"{"n":\#(number),"file":{"$blob":"\#(blob)"\#(size)}}"#)
        if case .event(let id) = holder { notePost(id, body) }
        send(request, body, as: attempt) { [self] (response) throws(Violation) in
            if case .event = holder { noteAcceptance(response.json["written"] ?? response.json, at: node) }
            guard response.isSuccess else { return }
            let given = cluster.acknowledgement(of: response, at: level)
            writes[number].acknowledgement = given
            if given.copies > 1 { cluster.statistics.add(.replicatedReferences) }
            try checkCopies(given.copies, after: attempt)
            acknowledged()
        }
    }

    func delete(_ holder: Holder, at node: Node) {
        changedHolders.insert(holder)
        switch holder {
        case .key(let key):
            cluster.deliveries.noteDeletion(of: .key(key, namespace: Self.name))
            send(.delete("/api/context/\(Self.name)/\(key)"), to: node)
        case .event(let id), .message(let id): send(.delete("/api/events/\(id.text)"), to: node)
        case .task(let id, _):
            cluster.deliveries.noteDeletion(of: .task(id))
            send(.delete("/api/tasks", query: ["id": id]), to: node)
        }
    }

    /// Purges the client's events and messages.
    func purge(at node: Node) {
        hasPurged = true
        changedHolders.formUnion(writes.map(\.holder).filter(\.isEvent))
        for case .event(let id) in writes.map(\.holder) { allowDeletion(of: id) }
        for topic in [Self.name, "hypha.direct_messages.\(Self.name)"] {
            send(.post("/api/purges"), #"{"topic":"\#(topic)"}"#, to: node)
        }
    }

    /// Posts a task that only this client's agent can do, and returns its id.
    func postTask(at node: Node) -> String {
        let id = "\(Self.name)-\(taskIDs.count)"
        taskIDs.append(id)
        taskPosts[id] = (node.index, cluster.now)
        send(
            .put("/api/agents/\(Self.name)"), #"{"status":"active","available_resources":["\#(Self.name)"]}"#, to: node)
        let terms = #""description":"d","skills_required":["\#(Self.name)"],"lease_ms":86400000"#
        send(.post("/api/tasks"), #"{"id":"\#(id)","created_by":"\#(Self.name)",\#(terms)}"#, to: node)
        return id
    }

    func claimTask(_ id: String, at node: Node) {
        send(.post("/api/tasks/\(id)/claim"), #"{"agent_id":"\#(Self.name)"}"#, to: node) { [self] response in
            if response.isSuccess, let token = response.json["token"]?.number {
                claimedTasks.append(.task(id, token: Int(token)))
            }
        }
    }

    // MARK: The history of events

    private func notePost(_ id: PostedID, _ body: String) {
        let posting = PostedEvent(
            key: id, scope: Self.name, parents: [], body: Array(body.utf8), requestedAt: cluster.now,
            traits: Traits(Self.name, "done", 0))
        _ = cluster.writeHistory.add(posting)
        // A purge at a node whose clock is ahead also deletes later events.
        if cluster.options.hasOnlyBlobs { allowDeletion(of: id) }
    }

    private func noteAcceptance(_ event: JSON, at node: Node) {
        guard let observed = ObservedEvent(event), let place = cluster.writeHistory.place(of: observed.key) else {
            return
        }
        cluster.deliveries.note(EntryName(replica: observed.replica, sequence: observed.sequence), of: place)
        _ = cluster.deliveries.counts(observed, by: node.log(of: observed))
    }

    private func allowDeletion(of id: PostedID) {
        if let place = cluster.writeHistory.place(of: id) { cluster.deliveries.deletable.insert(place) }
    }
}

extension BlobClient.Holder {
    /// Whether the node stores it as an event, and not in a document.
    var isEvent: Bool {
        switch self {
        case .event, .message: true
        case .key, .task: false
        }
    }

    fileprivate func write(_ value: String) -> (Request, body: String) {
        let name = BlobClient.name
        switch self {
        case .key(let key): return (.put("/api/context/\(name)/\(key)"), #"{"value":\#(value)}"#)
        case .event(let id):
            return (
                .post("/api/events"),
                #"{"id":"\#(id.text)","topic":"\#(name)","type":"done","source":"agent-0","data":\#(value)}"#
            )
        case .message(let id):
            let envelope = #""sender":"agent-0","receiver":"\#(name)","message_type":"query""#
            return (.post("/api/bus/messages"), #"{"id":"\#(id.text)",\#(envelope),"content":\#(value)}"#)
        case .task(let id, let token):
            return (
                .post("/api/tasks/\(id)/complete"), #"{"agent_id":"\#(name)","token":\#(token),"result":\#(value)}"#
            )
        }
    }
}
