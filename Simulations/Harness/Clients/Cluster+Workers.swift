import CRDT
import Engine
import JSON
import NodeCore
import SoormaEvents

/// Drives the workers, which consume jobs from a queue group or as the clients of a Soorma agent.
extension Cluster {
    func startWorkers() {
        for worker in workerPool.workers {
            connectSoon(worker, afterUs: 1_000 + UInt64(worker.roll(1_000_000)))
            eventQueue.add(.worker(worker.number), at: now + 2_000_000)
        }
        eventQueue.add(.job, at: now + 1_000_000)
    }

    func stopWorkers() {
        for worker in workerPool.workers { leave(worker) }
    }

    /// Disconnects a worker with a probability of 1/3, and schedules its reconnection.
    func step(worker number: Int) {
        guard clientPool.isActive, !isFaultFree else { return }
        let worker = workerPool.workers[number]
        eventQueue.add(.worker(number), at: now + 500_000 + UInt64(worker.roll(9_000_000)))
        guard worker.roll(3) == 0 else { return }
        // Sometimes all workers of a kind stay away, so that a backlog forms.
        let isBreak = worker.roll(4) == 0
        for other in workerPool.workers where other === worker || isBreak && other.kind == worker.kind {
            leave(other)
            connectSoon(other, afterUs: isBreak ? 1_000_000 + UInt64(worker.roll(5_000_000)) : 1_000)
        }
    }

    private func leave(_ worker: Worker) {
        guard let session = worker.session else { return }
        trace.line(at: now, "worker \(worker.number) leaves n\(session.node)")
        if let broken = missedHeartbeat(worker) { fail(broken.invariant, broken.detail) }
        hangUp(session)
        worker.disconnect()
    }

    /// Reconnects a worker whose node has stopped or has closed the connection.
    func lostNode(_ worker: Worker) {
        worker.disconnect()
        guard worker.kind != .scripted else { return }
        connectSoon(worker, afterUs: 20_000 + UInt64(worker.roll(300_000)))
    }

    private func connectSoon(_ worker: Worker, afterUs wait: UInt64) {
        guard worker.session == nil, !worker.isConnecting else { return }
        worker.isConnecting = true
        eventQueue.add(.workerConnects(worker.number), at: now + wait)
    }

    func connect(worker number: Int) {
        let worker = workerPool.workers[number]
        worker.isConnecting = false
        guard clientPool.isActive, worker.session == nil else { return }
        let node = nodes[worker.roll(nodes.count)]
        guard node.takesClients else {
            return connectSoon(worker, afterUs: 100_000 + UInt64(worker.roll(400_000)))
        }
        let isStream = worker.kind == .soorma
        let id = SessionID((isStream ? Session.streams : 0) + UInt64(sessions.count) + 1)
        let session = Session(id: id, node: node.index, life: node.life, filter: nil, worker: worker, openedAfter: 0)
        sessions.append(session)
        node.sessions.append(session)
        worker.connected(session, at: now)
        if isStream {
            let request = Request.get(
                "/v1/events/stream?topics=action-requests&agent_id=digger-\(number)&agent_name=digger")
            return feed(node, .request(RequestID(id.rawValue), request, by: .local))
        }
        feed(node, .sessionOpened(id, by: .local))
        let subscription =
            "{\"type\":\"subscribe\",\"ref\":1,\"group\":\"\(WorkerPool.name)\",\"filter\":\(WorkerPool.jobs.json),"
            + "\"max_attempts\":100,\"ack_deadline_ms\":\(WorkerPool.deadlineMs),\"max_in_flight\":\(WorkerPool.maxInFlight)}"
        feed(node, .sessionText(id), Array(subscription.utf8))
    }

    /// Handles a node's refusal to open an event stream.
    func refusedStream(_ id: RequestID, _ status: UInt16) {
        guard let worker = sessions[Session.place(SessionID(id.rawValue))].worker, let session = worker.session else {
            return
        }
        if status != 503, status != 507 { fail("a stream is refused only with 503 or 507", "\(status)") }
        hangUp(session)
        lostNode(worker)
    }

    // MARK: Jobs

    /// Publishes a job for a random kind of worker, and schedules the next job.
    func postJob() {
        guard clientPool.isActive else { return }
        eventQueue.add(.job, at: now + 200_000 + UInt64(workerPool.roll(1_000_000)))
        noteSeparation()
        noteFinishedJobs()
        // Occasionally publish more jobs than the consumers can hold at once.
        for _ in 0..<(workerPool.roll(20) == 0 ? 3 * WorkerPool.maxInFlight : 0) {
            publish(PostedID(&workerPool.rng), "tasks.build", "started", at: workerPool.roll(nodes.count))
        }
        let key = PostedID(&workerPool.rng)
        let home = workerPool.roll(nodes.count)
        if workerPool.roll(2) == 0 {
            publish(key, "tasks.build", "started", at: home)
        } else {
            publish(key, "action-requests", "started", about: key, wantsResponse: true, at: home)
        }
    }

    @discardableResult
    func publish(
        _ key: PostedID, _ topic: String, _ type: String, about request: PostedID? = nil, wantsResponse: Bool = false,
        by agent: String = "agent-0", padding: Int = 0, at node: Int
    ) -> Int {
        let correlation = request.map { ",\"correlation_id\":\"\($0.text)\"" } ?? ""
        let data = padding == 0 ? "{}" : "{\"padding\":\"\(String(repeating: "x", count: padding))\"}"
        let body =
            "{\"id\":\"\(key.text)\",\"topic\":\"\(topic)\",\"type\":\"\(type)\",\"source\":\"\(agent)\"\(correlation)"
            + (wantsResponse ? ",\"response_event\":\"done\"" : "") + ",\"data\":\(data)}"
        let traits = Traits(topic, type, agent == "agent-0" ? 0 : .max)
        let place = writeHistory.add(
            PostedEvent(key: key, scope: topic, parents: [], body: Array(body.utf8), traits: traits))
        statistics.add(.events)
        trace.line(at: now, "\(agent) publishes \(key.text) at n\(node), about \(request?.text ?? "nothing")")
        begin(.event(place, other: false), agent: 0, at: node, level: .local)
        return place
    }

    /// Handles a message from a node to a worker.
    func given(_ bytes: [UInt8], to worker: Worker, by node: Node) {
        let isStream = worker.session?.id.rawValue ?? 0 > Session.streams
        guard let (type, json) = Message.work(bytes, isStream: isStream) else {
            return fail("consumers receive valid JSON", String(decoding: bytes.prefix(300), as: UTF8.self))
        }
        guard worker.kind != .scripted else { return worker.frames.append(json) }
        switch type {
        case "subscribed", "connected":
            workerPool.foundings.append(
                (worker.kind, Acknowledgement(node: node.index, history: node.history, at: now), node.read))
        case "event":
            if let broken = noteDelivery(json, at: node) { return fail(broken.invariant, broken.detail) }
            take(json["data"], worker)
        case "message": take(json, worker)
        case "acked":
            guard json["unknown"] == .array([]), let place = json["ref"]?.number else { return }
            // Count the ack only if this process has delivered this entry. The node may instead have delivered another
            // copy with the same event id, and not know this entry yet.
            guard workerPool.histories[Int(place)]?.deliveries.contains(where: { $0.process == .init(node) }) == true
            else {
                return
            }
            workerPool.histories[Int(place)]?.confirmedBy.insert(.init(node))
        case "heartbeat": worker.heartbeatAt = now
        case "nacked", "drain", "disconnected": break
        default:
            // A node that is starting, leaving or out of disk space redirects its clients.
            guard node.state == .leaving || "\(json)".contains("another node") else {
                return fail("a valid consumer receives no error", "\(type): \(json)")
            }
            if let session = worker.session { hangUp(session) }
            lostNode(worker)
        }
    }

    private func take(_ event: JSON?, _ worker: Worker) {
        guard let key = event?["id"]?.text.flatMap(PostedID.init(text:)), let place = writeHistory.place(of: key),
            worker.kind.interest.wants(writeHistory.traits(of: place))
        else {
            return fail(
                "a consumer receives only events that match its filter", "\(event.map { "\($0)" } ?? "nothing")")
        }
        statistics.add(.handedOut)
        trace.line(at: now, "worker \(worker.number) receives \(key.text)")
        worker.held.removeAll { $0.place == place }
        worker.held.append((place, now))
        if let broken = redeliveryViolation(place) { return fail(broken.invariant, broken.detail) }
        workerPool.handedOut.insert(place)
        if worker.kind == .soorma {
            if worker.held.count == 1 { handle(worker, place) }
            return
        }
        let choice = isFaultFree ? 9 : worker.roll(10)
        guard choice > 0 else { return }
        finishLater(worker, place, afterUs: 1_000 + worker.roll(200_000), nacks: choice == 1)
    }

    /// Begins work on a request. A Soorma client handles one request at a time.
    private func handle(_ worker: Worker, _ place: Int) {
        let isLong = !isFaultFree && worker.roll(5) == 0
        if worker.roll(2) == 0, let session = worker.session {
            // Publish a progress event, which must not count as the final response.
            publish(
                PostedID(&worker.rng), "action-results", "started", about: writeHistory[place].key, by: "digger",
                at: session.node)
        }
        finishLater(worker, place, afterUs: isLong ? 900_000 : 1_000 + worker.roll(200_000), nacks: false)
    }

    private func finishLater(_ worker: Worker, _ place: Int, afterUs wait: Int, nacks: Bool) {
        let event = SimulationEvent.worked(worker.number, connection: worker.connections, place, nacks: nacks)
        eventQueue.add(event, at: now + UInt64(wait))
    }

    /// Acks or nacks a job, or publishes the response to a Soorma request.
    func finish(worker number: Int, connection: Int, _ place: Int, nacks: Bool) {
        let worker = workerPool.workers[number]
        guard let session = worker.session, worker.connections == connection else { return }
        let key = writeHistory[place].key
        if worker.kind == .soorma {
            let response = publish(
                PostedID(&worker.rng), "action-results", "done", about: key, by: "digger", at: session.node)
            workerPool.responses[response] = place
            return
        }
        if !nacks { workerPool.done.insert(place) }
        worker.held.removeAll { $0.place == place }
        let response =
            "{\"type\":\"\(nacks ? "nack" : "ack")\",\"ref\":\(place),"
            + "\"group\":\"\(WorkerPool.name)\",\"id\":\"\(key.text)\"}"
        feed(nodes[session.node], .sessionText(session.id), Array(response.utf8))
    }

    /// Continues after a Soorma client has published a response. Clients do not retry responses: after a failure the
    /// client reconnects, and the request is redelivered.
    func answered(_ request: Int, isTaken: Bool) {
        guard let worker = workerPool.workers.first(where: { $0.kind == .soorma && $0.held.first?.place == request })
        else {
            return
        }
        worker.held.removeFirst()
        if !isTaken {
            leave(worker)
            connectSoon(worker, afterUs: 1_000)
        } else if let next = worker.held.first {
            handle(worker, next.place)
        }
    }
}

extension Message {
    /// Parses a message to a consumer into its type and its body. On an event stream, the message is a Server-Sent
    /// Event.
    static func work(_ bytes: [UInt8], isStream: Bool) -> (type: String, json: JSON)? {
        guard isStream else {
            guard let json = try? JSONReader.parse(bytes), let type = json["type"]?.text else { return nil }
            return (type, json)
        }
        let lines = bytes.split(separator: UInt8(ascii: "\n")).map { String(decoding: $0, as: UTF8.self) }
        guard lines.count == 2, lines[0].hasPrefix("event: "), lines[1].hasPrefix("data: "),
            let json = try? JSONReader.parse(Array(lines[1].dropFirst(6).utf8))
        else { return nil }
        return (String(lines[0].dropFirst(7)), json)
    }
}
