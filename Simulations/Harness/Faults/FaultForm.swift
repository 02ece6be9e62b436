/// The form of one kind of fault in the text of a plan: `NAME@TIME`, followed by its parameters. `Fault.words` is the
/// inverse of `make`.
struct FaultForm: Sendable {
    struct Parameter: Sendable {
        let name: String
        /// A phrase for the valid values.
        let expected: String
        let accepts: @Sendable (Substring) -> Bool
    }

    /// The arguments of a fault, each of which its parameter has accepted.
    struct Arguments {
        var words: [Substring] = []

        subscript<Value: LosslessStringConvertible>(_ index: Int) -> Value { Value(String(words[index]))! }
        subscript(successor index: Int) -> Successor { Successor(rawValue: String(words[index]))! }
        subscript(nodes index: Int) -> [Int] { words[index].split(separator: ".").map { Int($0)! } }
    }

    let name: String
    let parameters: [Parameter]
    let about: String
    let make: @Sendable (Arguments) -> Fault

    private init(
        _ name: String, _ parameters: [Parameter], _ about: String, _ make: @escaping @Sendable (Arguments) -> Fault
    ) { (self.name, self.parameters, self.about, self.make) = (name, parameters, about, make) }

    var syntax: String { (["\(name)@TIME"] + parameters.map(\.name)).joined(separator: ":") }

    static let all = network + processes + machines + clocks + disks

    private static let network: [Self] = [
        Self("partition", [.nodes], "separate NODES from the others; replaces earlier cuts") {
            .partition($0[nodes: 0])
        },
        Self("oneway", [.node("FROM"), .node("TO")], "drop the packets from one node to another") {
            .oneWay(from: $0[0], to: $0[1])
        },
        Self("bridge", [.node("OVER"), .nodes], "like partition, but the node OVER reaches both sides") {
            .bridge(over: $0[0], side: $0[nodes: 1])
        },
        Self("heal", [], "remove all cuts") { _ in .heal },
        Self(
            "burst", [.fraction("LOSS"), .fraction("DUPLICATES"), .integer("JITTER_US", 0...1_000_000), .ms],
            "lose, repeat and delay packets for MS"
        ) { .burst(Burst(lossRate: $0[0], duplicateRate: $0[1], jitterUs: $0[2]), ms: $0[3]) },
        Self("slow", [.node("A"), .node("B"), .integer("FACTOR", 1...1_000_000), .ms], "slow one link down for MS") {
            .slowLink($0[0], $0[1], times: $0[2], ms: $0[3])
        },
    ]

    private static let processes: [Self] = [
        Self("crash", [.node(), .ms], "kill a node, and start it again after MS") { .crash($0[0], downMs: $0[1]) },
        Self("leave", [.node(), .ms], "stop a node gracefully, and start it again after MS") {
            .leave($0[0], awayMs: $0[1])
        },
        Self("pause", [.node(), .ms], "freeze a node for MS") { .pause($0[0], ms: $0[1]) },
        Self("power", [.nodes, .ms], "cut the power for MS; unsynced writes are lost") {
            .power($0[nodes: 0], downMs: $0[1])
        },
        Self("safe", [.node(), .ms], "kill a node, and run it in safe mode for MS") { .safeMode($0[0], ms: $0[1]) },
        Self("join", [.node()], "start a node for the first time") { .join($0[0]) },
        Self("rotate", [.node()], "rotate the cluster key at a node") { .rotate($0[0]) },
    ]

    private static let machines: [Self] = [
        Self("backup", [.node()], "copy a disk, from which the node's next replacement is restored") { .backup($0[0]) },
        Self("replace", [.node(), .ms, .successor], "replace a machine after MS; HOW is same, unjoined or renamed") {
            .replace($0[0], downMs: $0[1], $0[successor: 2])
        },
        Self("rolling", [.nodes, .successor], "replace NODES in turn, each as soon as all nodes are healthy") {
            .rolling($0[nodes: 0], $0[successor: 1])
        },
        Self("remove", [.node()], "destroy a machine, and remove it from the roster") { .remove($0[0]) },
        Self("diskless", [.node(), .ms], "kill a node, and run it without its disk for MS") {
            .diskless($0[0], ms: $0[1])
        },
    ]

    private static let clocks: [Self] = [
        Self(
            "step", [.node(), .integer("BY_MS", -Plan.farClockErrorMs...Plan.farClockErrorMs)],
            "set a node's wall clock forward or back"
        ) { .step($0[0], byMs: $0[1]) },
        Self("drift", [.node(), .integer("PPM", -99_999...99_999)], "change the speed of a node's clock") {
            .drift($0[0], ppm: $0[1])
        },
        Self("jump", [.integer("MS", 0...Int64(Plan.longestJumpMs))], "let MS pass at once on all clocks") {
            .jump(ms: $0[0])
        },
    ]

    private static let disks: [Self] = [
        Self("slowdisk", [.node(), .ms], "make every sync slow for MS") { .disk($0[0], .slow(ms: $0[1])) },
        Self("stuckdisk", [.node(), .ms], "complete no sync for MS") { .disk($0[0], .stuck(ms: $0[1])) },
        Self("fulldisk", [.node(), .integer("BYTES", 0...(1 << 40)), .ms], "leave only BYTES free for MS") {
            .disk($0[0], .full(leftBytes: $0[1], ms: $0[2]))
        },
        Self("flakyarchive", [.node(), .integer("PERCENT", 0...100), .ms], "fail PERCENT of the archive's I/O for MS") {
            .disk($0[0], .flakyArchive(percent: $0[1], ms: $0[2]))
        },
        Self("baddisk", [.node(), .ms], "fail one sync; the node starts again after MS") {
            .disk($0[0], .failure(downMs: $0[1]))
        },
        Self("rot", [.node(), .integer("BITS", 1...10_000), .ms], "kill a node for MS, and flip BITS on its disk") {
            .disk($0[0], .rot(bits: $0[1], downMs: $0[2]))
        },
        Self("lostfile", [.node(), .ms], "kill a node for MS, and delete one of its files") {
            .disk($0[0], .lostFile(downMs: $0[1]))
        },
        Self("wipe", [.node(), .ms], "kill a node for MS, and empty its disk") { .disk($0[0], .wipe(downMs: $0[1])) },
        Self("restore", [.node(), .duration("AFTER_MS"), .ms], "back a node up, and restore it AFTER_MS later") {
            .disk($0[0], .stale(afterMs: $0[1], downMs: $0[2], isReported: true))
        },
        Self("stale", [.node(), .duration("AFTER_MS"), .ms], "like restore, but the node does not know of it") {
            .disk($0[0], .stale(afterMs: $0[1], downMs: $0[2], isReported: false))
        },
        Self("clone", [.node("OF"), .node("ON")], "start the machine ON from a copy of the disk of OF") {
            .clone(of: $0[0], on: $0[1])
        },
    ]
}

extension FaultForm.Parameter {
    fileprivate static let ms = duration("MS")

    fileprivate static let successor = Self(name: "HOW", expected: "same, unjoined or renamed") {
        Successor(rawValue: String($0)) != nil
    }

    fileprivate static let nodes = Self(name: "NODES", expected: "a list of nodes with dots, such as 0.1") { list in
        list.split(separator: ".", omittingEmptySubsequences: false).allSatisfy(node().accepts)
    }

    fileprivate static func node(_ name: String = "NODE") -> Self {
        Self(name: name, expected: "the number of a node, counted from 0") { UInt16($0) != nil }
    }

    fileprivate static func duration(_ name: String) -> Self { integer(name, 0...Int64(PlanSetting.dayMs)) }

    fileprivate static func integer(_ name: String, _ range: ClosedRange<Int64>) -> Self {
        Self(name: name, expected: "an integer from \(range.lowerBound) to \(range.upperBound)") {
            Int64($0).map(range.contains) ?? false
        }
    }

    fileprivate static func fraction(_ name: String) -> Self {
        Self(name: name, expected: "a number from 0 to 1") { Double($0).map((0.0...1.0).contains) ?? false }
    }
}
