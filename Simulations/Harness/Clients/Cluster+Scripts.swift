import Context
import Engine
import Gossip
import JSON
import Mailboxes
import NodeCore
import SoormaEvents

/// Clients that a scenario drives step by step: queue group consumers, mailbox receivers and writers of context keys.
extension Cluster {
    /// Starts all nodes and waits until they know each other.
    func startTogether() throws(Violation) {
        startAll()
        try awaitConvergence(trustMs: 10_000, eventsMs: 3_000)
    }

    /// Advances time from one event to the next, for up to a minute, until a condition holds.
    func awaitMoment(_ invariant: String, _ hasCome: () -> Bool) throws(Violation) {
        let limit = now + 60_000_000
        while !hasCome() {
            guard now < limit else { throw Violation(invariant, "not within a minute") }
            try run(until: min(eventQueue.nextTime ?? limit, limit))
        }
    }

    /// Waits until a node that has started without the cluster's state has it, and no longer.
    func awaitJoin(of node: Int) throws(Violation) {
        try awaitMoment("a node joins a member that it can reach") { nodes[node].isMember }
    }

    /// Kills a node, starts it again at once, and waits for a second.
    func restartNow(_ node: Int) throws(Violation) {
        crash(node)
        start(node)
        try run(milliseconds: 1_000)
    }

    /// Kills a node and starts it from an earlier image of its disk. The image must be from after the node had met
    /// all its peers.
    func restart(_ node: Int, from image: Disk) throws(Violation) {
        images.append(DiskImage(disk: image, contacts: nodes[node].contacts))
        setBack(nodes[node], to: images.count - 1, downMs: 100, isReported: false)
        if !nodes[node].isRunning { start(node) }
        try run(milliseconds: 10_000)
    }

    /// Asks the node at `index` to remove a member as the operator, and throws unless the response has this status.
    func removeMember(_ member: Int, at index: Int, force: Bool = false, expecting status: Int = 204) throws(Violation)
    {
        try expect(
            status..<status + 1, "a removal needs a majority, or force",
            .delete("/api/cluster/members/\(nodes[member].name)", query: ["force": force ? "true" : nil]),
            by: nodes[index].operatorCredential, [], at: index)
        if status == 204 { removedByOperator.insert(nodes[member].replica) }
    }

    /// Opens a WebSocket and sends a first command.
    func openSocket(at index: Int, as credential: Credential = .local, _ command: String) -> Worker {
        let (worker, id) = addScriptedSession(at: index, firstID: 0)
        worker.readsBroadcasts = credential.agent != nil
        feed(nodes[index], .sessionOpened(id, by: credential))
        send(command, from: worker)
        return worker
    }

    /// Opens an event stream as a client of the Soorma agent `digger`.
    func openSoormaClient(at index: Int) -> Worker {
        let (worker, id) = addScriptedSession(at: index, firstID: Session.streams)
        let request = Request.get(
            "/v1/events/stream?topics=action-requests&agent_id=digger-\(worker.number)&agent_name=digger")
        feed(nodes[index], .request(RequestID(id.rawValue), request, by: .local))
        return worker
    }

    private func addScriptedSession(at index: Int, firstID: UInt64) -> (Worker, SessionID) {
        let (node, id) = (nodes[index], SessionID(firstID + UInt64(sessions.count) + 1))
        let worker = Worker(number: sessions.count, kind: .scripted, rng: SeededRandom(seed: 0))
        let session = Session(id: id, node: index, life: node.life, filter: nil, worker: worker, openedAfter: 0)
        sessions.append(session)
        node.sessions.append(session)
        worker.connected(session, at: now)
        return (worker, id)
    }

    func send(_ command: String, from worker: Worker) {
        guard let session = worker.session else { return fail("a client stays connected", command) }
        feed(nodes[session.node], .sessionText(session.id), Array(command.utf8))
    }

    func closeSocket(_ worker: Worker) {
        if let session = worker.session { hangUp(session) }
        worker.disconnect()
    }

    // MARK: The queue group

    /// Joins the queue group, which is created if it does not exist. Its deadline is 20 s. With fewer than three voters, it
    /// delivers without a majority, so that it survives the loss of a node.
    func openConsumer(at node: Int, topic: String = "tasks.>", maxInFlight: Int = 16) -> Worker {
        let disks = nodes.indices.count(where: options.hasDisk)
        let takeover = (disks > 0 ? disks : nodes.count) < 3 ? "afterDead" : "majorityOnly"
        return openSocket(
            at: node,
            #"{"type":"subscribe","group":"\#(WorkerPool.name)","filter":{"topic":"\#(topic)"},"#
                + #""takeover":"\#(takeover)","ack_deadline_ms":20000,"max_in_flight":\#(maxInFlight)}"#)
    }

    /// Creates the queue group, and leaves it without a consumer.
    func createGroup(at node: Int = 0) throws(Violation) {
        let consumer = openConsumer(at: node)
        try run(milliseconds: 100)
        closeSocket(consumer)
        try run(milliseconds: 1_000)
    }

    /// Publishes an event and returns its id. The request arrives within the next milliseconds.
    @discardableResult
    func publishJob(at node: Int, topic: String = "tasks.build") -> String {
        let key = PostedID(&workerPool.rng)
        publish(key, topic, "started", at: node)
        return key.text
    }

    func settleJob(_ id: String, by consumer: Worker, nackForMs delay: Int? = nil) {
        let command = delay.map { #""nack","delay_ms":\#($0)"# } ?? #""ack""#
        send(#"{"type":\#(command),"group":"\#(WorkerPool.name)","id":"\#(id)"}"#, from: consumer)
    }

    /// Waits, and then checks that the consumers have received exactly these events. Returns their attempt numbers.
    @discardableResult
    func expectJobs(
        _ ids: [String], at consumers: [Worker], afterMs: UInt64 = 1_000, _ guarantee: String
    ) throws(Violation) -> [Int] {
        try run(milliseconds: afterMs)
        let jobs = consumers.flatMap { $0.takeJobs() }
        guard jobs.map(\.id).sorted() == ids.sorted() else { throw Violation(guarantee, "got \(jobs), not \(ids)") }
        return jobs.map(\.attempt)
    }

    /// Acknowledges events until none has arrived for two seconds, and checks that each of `ids` arrived exactly once.
    func drainJobs(_ ids: [String], by consumer: Worker, _ guarantee: String) throws(Violation) {
        var (received, lastAt) = ([String](), now)
        while now < lastAt + 2_000_000, received.count <= ids.count {
            try run(milliseconds: 20)
            for job in consumer.takeJobs() {
                received.append(job.id)
                settleJob(job.id, by: consumer)
                lastAt = now
            }
        }
        guard received.sorted() == ids.sorted() else {
            throw Violation(guarantee, "\(received.count) deliveries of \(ids.count) events")
        }
    }

    // MARK: Mail

    /// Connects as the agent `agent-1`, which opens its mailbox.
    func openReceiver(at node: Int) -> Worker { openSocket(at: node, #"{"type":"identify","agent_id":"agent-1"}"#) }

    /// Sends a message, by default from `agent-0` to `agent-1`, and returns its id.
    @discardableResult
    func sendMail(
        at node: Int, id: String? = nil, from sender: Int = 0, to receiver: Int? = 1, priority: Int? = nil
    ) throws(Violation) -> String {
        let id = id ?? PostedID(&workerPool.rng).text
        try act(.send(from: sender, to: receiver, id: id, priority: priority), at: node)
        return id
    }

    func requestMail(by receiver: Worker, most: Int = 1) { send(#"{"type":"take","max":\#(most)}"#, from: receiver) }

    /// Takes messages, and expects these in this order.
    func expectMail(_ ids: [String], by receiver: Worker, most: Int = 100, _ guarantee: String) throws(Violation) {
        requestMail(by: receiver, most: most)
        try run(milliseconds: 200)
        let taken = receiver.takeMail()
        guard taken == [ids] else { throw Violation(guarantee, "got \(taken), not \(ids)") }
    }

    /// The ids of the messages that wait for `agent-1`.
    func waitingMail(at node: Int) throws(Violation) -> [String] {
        let (_, list) = try response(.get("/api/bus/peek?agent_id=agent-1&limit=2000"), at: node)
        return (list.array ?? []).compactMap { $0["id"]?.text }
    }

    func expectWaitingMail(_ ids: [String], _ guarantee: String) throws(Violation) {
        for node in running {
            let waiting = try waitingMail(at: node.index)
            guard waiting != ids else { continue }
            throw Violation(guarantee, "node \(node.index) shows \(waiting.prefix(4)), not \(ids.prefix(4))")
        }
    }

    // MARK: Shared context

    /// Writes a key, or deletes it if there is no value.
    func writeKey(_ key: String, _ value: Int?, at node: Int) throws(Violation) {
        if value == nil { deliveries.noteDeletion(of: .key(key, namespace: AgentAction.namespace)) }
        let request = Request.make(value == nil ? .delete : .put, "/api/context/\(AgentAction.namespace)/\(key)")
        let body = value.map { Array(#"{"value":\#($0)}"#.utf8) } ?? []
        try expect(200..<300, "writes succeed during a partition", request, body, at: node)
    }

    func readKey(_ key: String, at node: Int) throws(Violation) -> (status: Int, json: JSON) {
        try response(.get("/api/context/\(AgentAction.namespace)/\(key)"), at: node)
    }

    /// Expects a value at these nodes, or 404 if there is none.
    func expectKey(_ key: String, _ value: Int?, at indices: [Int], _ guarantee: String) throws(Violation) {
        for node in indices {
            let (status, json) = try readKey(key, at: node)
            guard value.map({ json["value"] == .number(Double($0)) }) ?? (status == 404) else {
                throw Violation(guarantee, "\(key) at node \(node): \(status) \(json)")
            }
        }
    }

    /// Writes enough entries that short retention drops all earlier ones.
    func overflowLog(at node: Int) throws(Violation) {
        for number in 0..<options.keptEntries { try writeKey("filler", number, at: node) }
    }
}

extension Worker {
    /// The events that a scripted consumer has received since the last call.
    func takeJobs() -> [(id: String, attempt: Int)] {
        exchange(&frames, with: []).filter { $0["type"] == .string("event") }.map {
            ($0["data"]?["id"]?.text ?? "", Int($0["attempt"]?.number ?? 0))
        }
    }

    /// The ids in each response to `take` since the last call.
    func takeMail() -> [[String]] {
        exchange(&frames, with: []).filter { $0["type"] == .string("taken") }.map { frame in
            (frame["data"]?.array ?? []).compactMap { $0["id"]?.text }
        }
    }
}

extension Options {
    /// Nodes without a workload of their own.
    static func scripted(size: Int, hasDisks: Bool = false, _ rng: inout SeededRandom) -> Options {
        var options = Options.twoSides(&rng)
        (options.size, options.disks, options.statesSize) = (size, hasDisks ? allDisks(size) : 0, false)
        return options
    }
}
