/// How many nodes must have a write before it is acknowledged. See `docs/reference/storage.md`.
package enum AckLevel: Equatable, Sendable, CustomStringConvertible {
    /// This node: on its disk, if it has one.
    case local
    /// This many durable nodes, including this one, have synced the entry and all its dependencies.
    case disks(Int)
    /// Like `disks`, for more than half of the cluster. Its size is the larger of `--cluster-size` and the size of the
    /// roster's electorate.
    case majority
    /// This many nodes, including this one, hold the entry, whether or not they are durable.
    case memory(Int)
    /// Like `memory(2)`, but this node alone is enough while it sees no live peer. It never blocks one side of a partition.
    case peer
    /// The level of a request that names none. It is `peer`, except where that could not be reached or would do harm: for
    /// live events, for a plain take, and at the only node of a cluster.
    case standard

    /// The highest node count that a level may require.
    package static let maximum = 1_024

    /// The accepted syntax, for error messages.
    package static let expected =
        "local, peer, majority, a number of nodes with a data directory, or mem: and a number of nodes, at most \(maximum)"

    /// Parses `local`, `peer`, a positive number, `majority`, or `mem:` followed by a number.
    package init?(_ text: String) {
        if let count = Self.count(in: text, after: "mem:") {
            self = .memory(count)
        } else if let count = Self.count(in: text, after: "") {
            self = count == 1 ? .local : .disks(count)
        } else {
            switch text {
            case "local": self = .local
            case "peer": self = .peer
            case "majority": self = .majority
            default: return nil
            }
        }
    }

    /// The number of nodes in a text that consists of a prefix and decimal digits.
    private static func count(in text: String, after prefix: StaticString) -> Int? {
        var text = text
        return text.withUTF8 { bytes in
            guard prefix.withUTF8Buffer({ bytes.starts(with: $0) }) else { return nil }
            var count = 0
            for byte in bytes[prefix.utf8CodeUnitCount...] {
                guard (48...57).contains(byte), count <= maximum else { return nil }
                count = count * 10 + Int(byte - 48)
            }
            return (1...maximum).contains(count) ? count : nil
        }
    }

    /// The text form that `init` parses.
    package var description: String {
        switch self {
        case .local: "local"
        case .peer, .standard: "peer"
        case .disks(let count): String(count)
        case .majority: "majority"
        case .memory(let count): "mem:" + String(count)
        }
    }
}
