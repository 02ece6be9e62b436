import Engine
import Gossip
import JSON
import NodeCore

/// Opens and closes the sessions of subscribers, and checks the events that they receive.
extension Cluster {
    /// Opens a session at a running node and subscribes.
    @discardableResult
    func openSession(at node: Node, filter: String?, interests: [Interest]? = nil) -> SessionID {
        let id = SessionID(UInt64(sessions.count) + 1)
        let session = Session(
            id: id, node: node.index, life: node.life, filter: filter, interests: interests,
            openedAfter: node.sessions.isEmpty ? 0 : node.observer.shown.count)
        session.missesHistory = node.snapshots > 0 || node.missesHistory
        sessions.append(session)
        node.sessions.append(session)
        feed(node, .sessionOpened(id, by: .local))
        subscribe(session, at: node)
        return id
    }

    func subscribe(_ session: Session, at node: Node) {
        let id = session.id
        if let filter = session.filter {
            feed(node, .sessionText(id), Array("{\"type\":\"subscribe\",\"filter\":{\"scope\":\"\(filter)\"}}".utf8))
        }
        if let interests = session.interests {
            let filters = interests.map(\.json).joined(separator: ",")
            feed(node, .sessionText(id), Array("{\"type\":\"subscribe\",\"filters\":[\(filters)]}".utf8))
        }
    }

    /// Opens a session with a random subscription and no cursor.
    func openPlainSession(at node: Node) {
        let randomSubscription = clientPool.randomSubscription()
        openSession(at: node, filter: randomSubscription.filter, interests: randomSubscription.interests)
    }

    /// Disconnects a subscriber. Its node is notified a microsecond later.
    func hangUp(_ session: Session) {
        session.isOpen = false
        nodes[session.node].sessions.removeAll { $0 === session }
        eventQueue.add(.closed(session.id), at: now + 1)
    }

    func closed(_ id: SessionID) {
        let session = sessions[Session.place(id)]
        let node = nodes[session.node]
        if node.isRunning, node.life == session.life { feed(node, .sessionClosed(id)) }
    }

    func session(_ id: SessionID, at node: Node) -> Session? {
        let place = Session.place(id)
        guard sessions.indices.contains(place), sessions[place].node == node.index, sessions[place].life == node.life
        else {
            fail("a node addresses only its own sessions", "node \(node.index) named session \(id.rawValue)")
            return nil
        }
        return sessions[place].isOpen ? sessions[place] : nil
    }

    func emptied(_ id: SessionID) {
        let session = sessions[Session.place(id)]
        let node = nodes[session.node]
        guard session.isOpen, node.isRunning, node.life == session.life else { return }
        feed(node, .sessionEmptied(id))
    }

    func roam(_ roamer: Int) {
        guard clientPool.isActive else { return }
        eventQueue.add(.roamer(roamer), at: now + 1_000_000 + UInt64(clientPool.roll(8_000_000)))
        if let id = clientPool.roamers[roamer] {
            let session = sessions[Session.place(id)]
            let node = nodes[session.node]
            if session.isOpen, !node.isPaused {
                session.isOpen = false
                node.sessions.removeAll { $0 === session }
                feed(node, .sessionClosed(id))
            }
            if session.isOpen { return }
        }
        let node = nodes[clientPool.roll(nodes.count)]
        let randomSubscription = clientPool.randomSubscription()
        clientPool.roamers[roamer] = nil
        guard node.takesClients else { return }
        clientPool.roamers[roamer] = openSession(
            at: node, filter: randomSubscription.filter, interests: randomSubscription.interests)
    }

    // MARK: Deliveries

    /// Delivers one text message to these sessions and checks it.
    func show(_ bytes: [UInt8], _ range: Range<Int>, mark: UInt64?, to sessions: [Session], of node: Node) {
        guard !sessions.isEmpty else { return }
        guard let message = Message(bytes, range) else {
            return fail("subscribers receive valid JSON", String(decoding: bytes[range].prefix(300), as: UTF8.self))
        }
        guard case .event(let observed, _) = message else {
            for session in sessions {
                if let client = session.client {
                    offer(message, range.count, mark: mark, to: client)
                } else if case .error(let text) = message {
                    fail("a valid subscriber receives no error", text)
                }
            }
            return
        }
        // `LiveTopicWorkload` checks these.
        if options.hasLiveTopics, observed.sequence == 0 { return }
        guard
            let place = writeHistory.place(of: observed.key)
                ?? announced(observed, (try? JSONReader.parse(Array(bytes[range])))?["data"])
        else {
            return fail("only posted events are delivered", "\(observed.key.text) at node \(node.index)")
        }
        if let broken = unsyncedDeliveryViolation(place, observed, at: node) {
            return fail(broken.invariant, broken.detail)
        }
        for session in sessions {
            statistics.add(.deliveries)
            if let client = session.client {
                offer(message, range.count, mark: mark, to: client)
                continue
            }
            if session === node.observer {
                if observed.stamp < session.youngest { statistics.add(.lateEntries) }
            }
            if let broken = deliveries.shown(observed, place: place, to: session, observer: node.observer, writeHistory)
            {
                return fail(broken.invariant, broken.detail)
            }
        }
    }

    /// Adds an event that a node has published by itself to the write history, when it is first seen. From then on it
    /// is checked like any other event, except that it has no acknowledgement. Returns nil if its topic is not one for
    /// announcements.
    func announced(_ observed: ObservedEvent, _ event: JSON?) -> Int? {
        guard let event, let topic = event["topic"]?.text,
            ClientPool.announcements.contains(topic) || topic.hasPrefix("hypha.executions.\(ClientPool.idleWorkflow)")
                || topic.hasPrefix(ClientPool.computedExecutions)
                || topic.hasPrefix("hypha.executions.\(RandomWorkflow.name)")
                // The calls of posted tasks belong to no workflow.
                || topic.hasPrefix("hypha.executions.agents.")
        else { return nil }
        let source = event["source"]?.text ?? ""
        let agent = source.hasPrefix("agent-") ? Int(source.dropFirst("agent-".count)) : nil
        // No filter tells the topics of executions apart.
        let isListed = ClientPool.announcements.contains(topic)
        let traits = Traits(isListed ? topic : "hypha.executions.w.run0", "announced", agent ?? .max)
        statistics.add(.announcements)
        if !isListed { clientPool.executionTopics.insert(topic) }
        // A dead-lettered job counts as finished.
        if topic.hasPrefix("hypha.dead_letters."),
            let failed = event["correlation_id"]?.text.flatMap(PostedID.init(text:))
        {
            if let place = writeHistory.place(of: failed) { workerPool.done.insert(place) }
        }
        let place = writeHistory.add(
            PostedEvent(key: observed.key, scope: topic, parents: [], body: [], traits: traits))
        if topic == "hypha.tasks", let task = event["correlation_id"]?.text {
            deliveries.noteEvent(at: place, of: .task(task))
        }
        if topic.hasPrefix("hypha.context."), let change = event["data"], change["erased"] == nil,
            let key = change["key"]?.text, let namespace = change["namespace"]?.text
        {
            deliveries.noteEvent(at: place, of: .key(key, namespace: namespace))
        }
        let report = topic == "hypha.cluster" ? event["data"] : nil
        for conflict in report?["conflicts"]?.array ?? report.map({ [$0] }) ?? [] {
            guard let namespace = conflict["subject"]?.text?.dropping(prefix: "context/"),
                let key = conflict["detail"]?.text?.dropping(prefix: "key/"),
                conflict["writer"] == nil
                    ? !["removed", "erased"].contains(conflict["kept"]?.text)
                    : !["removed", "erased"].contains(conflict["lost"]?.text)
            else { continue }
            deliveries.noteEvent(at: place, of: .key(key, namespace: namespace))
        }
        return place
    }
}
