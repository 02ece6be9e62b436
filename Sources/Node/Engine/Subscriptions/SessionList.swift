import CRDT
import JSON

/// The body of a presence frame: the sessions of its sender.
///
/// | field | bytes | |
/// |---|---|---|
/// | flags | 1 | 1: part of a complete list, 2: its first part, 4: its last part; without 1: a delta |
/// | session | varint | this row and the following ones repeat to the end of the frame |
/// | state | 1 | 0: closed, and the other fields are omitted; 1: on `/ws`; 2: an event stream; plus 2 with a scope |
/// | agent | varint length and UTF-8 | empty for none |
/// | since | varint | milliseconds since the Unix epoch |
/// | groups | varint count, then each: | its name as varint length and UTF-8, and its limit as a varint |
/// | scope | varint length and a `WorkScope` | only in the states 3 and 4 |
enum SessionList {
    struct Flags: OptionSet {
        let rawValue: UInt8
        init(rawValue: UInt8) { self.rawValue = rawValue }
        static let whole = Flags(rawValue: 1)
        static let first = Flags(rawValue: 2)
        static let last = Flags(rawValue: 4)
    }

    /// The approximate size of a frame.
    static let frameBytes = 64 << 10

    /// Encodes sessions into one or more frames. A nil session is one that has closed.
    static func encode(_ sessions: [(SessionID, Presence.Session?)], isComplete: Bool) -> [[UInt8]] {
        var frames: [[UInt8]] = []
        var frame: [UInt8] = [0]
        for (id, session) in sessions {
            if frame.count >= frameBytes {
                frames.append(frame)
                frame = [0]
            }
            frame.append(varint: id.rawValue)
            guard let session else {
                frame.append(0)
                continue
            }
            frame.append((session.isStream ? 2 : 1) + (session.workScope == nil ? 0 : 2))
            frame.append(text: session.agent?.text ?? "")
            frame.append(varint: session.sinceMs)
            frame.append(varint: UInt64(session.groups.count))
            for (group, limit) in session.groups.sorted(by: { $0.key < $1.key }) {
                frame.append(text: group)
                frame.append(varint: UInt64(limit))
            }
            if let scope = session.workScope?.encoded {
                frame.append(varint: UInt64(scope.count))
                frame += scope
            }
        }
        frames.append(frame)
        guard isComplete else { return frames }
        for at in frames.indices {
            var flags = Flags.whole
            if at == 0 { flags.insert(.first) }
            if at == frames.count - 1 { flags.insert(.last) }
            frames[at][0] = flags.rawValue
        }
        return frames
    }

    static func decode(_ bytes: RawSpan) throws(DecodeError) -> (Flags, [(SessionID, Presence.Session?)]) {
        var cursor = ByteCursor(bytes)
        let flags = Flags(rawValue: try cursor.u8(bytes))
        var sessions: [(SessionID, Presence.Session?)] = []
        while cursor.remaining > 0 {
            let id = SessionID(try cursor.varint(bytes))
            let state = try cursor.u8(bytes)
            guard state > 0 else {
                sessions.append((id, nil))
                continue
            }
            guard state <= 4 else { throw .badValue(field: "state of a session") }
            var session = Presence.Session(isStream: state.isMultiple(of: 2))
            let agent = try cursor.text(bytes, limit: Presence.maximumAgentBytes)
            session.agent = agent.isEmpty ? nil : Name(agent)
            session.sinceMs = try cursor.varint(bytes)
            guard session.sinceMs < 1 << 48 else { throw .badValue(field: "since") }
            for _ in 0..<(try cursor.count(bytes, limit: Presence.maximumGroups)) {
                let group = try cursor.text(bytes, limit: Presence.maximumGroupBytes)
                session.groups[group] = try cursor.count(bytes, limit: Presence.maximumLimit)
            }
            if state > 2 {
                let scope = try cursor.block(bytes, limit: WorkScope.maximumBytes)
                session.workScope = try WorkScope(encoded: bytes.extracting(scope))
            }
            sessions.append((id, session))
        }
        return (flags, sessions)
    }
}
