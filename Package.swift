// swift-tools-version: 6.2
import PackageDescription

/// Every target is built alike: in Swift 6 mode, and a file names each module whose members it uses.
let strict: [SwiftSetting] = [
    .swiftLanguageMode(.v6), .enableUpcomingFeature("ExistentialAny"), .enableUpcomingFeature("MemberImportVisibility"),
    // Tests check at run time that nobody changes what another one reads. In a release build the checks would take a
    // twentieth of the time of a request.
    .unsafeFlags(["-enforce-exclusivity=unchecked"], .when(configuration: .release)),
]

/// The release build of a program runs on machines without Swift.
let standalone: [LinkerSetting] = [.unsafeFlags(["-static-stdlib"], .when(configuration: .release))]

/// A room of `Sources/Node`: a module that may use the rooms named, and nothing else. The compiler keeps the walls.
func room(
    _ name: String, _ path: String? = nil, uses: [Target.Dependency], embeds files: [String] = []
) -> Target {
    .target(
        name: name, dependencies: uses, path: "Sources/Node/\(path ?? name)", resources: files.map { .embedInCode($0) },
        swiftSettings: strict)
}

/// A service: a view over the replicated log with requests of its own (docs/internals/services.md).
func service(
    _ name: String, _ path: String? = nil, uses others: [Target.Dependency] = [], embeds files: [String] = []
) -> Target {
    room(
        name, "Services/\(path ?? name)", uses: ["CRDT", "Gossip", "JSON", "Engine", "Deciding", "API"] + others,
        embeds: files)
}

let services: [Target] = [
    service("Access"),
    service("Quarantine"),
    service("Events"),
    service("Graph"),
    service("Context", uses: ["Search"]),
    service("Batch", uses: ["Context", "Graph"]),
    service("Replies"),
    service("Console", embeds: ["Page/console.html", "Page/console.css", "Page/console.js"]),
    service("Mailboxes"),
    service("Subjects"),
    service("Accounts"),
    service("Tasks", uses: ["Accounts"]),
    service("Votes", uses: ["Chats"]),
    service("Spending"),
    service("Workflows", uses: ["Access", "Tasks", "Spending", "Soorma"]),
    service("Chats"),
    service("Agents", uses: ["Chats", "Tasks", "Mailboxes"]),
    service("Soorma", "Soorma/Shared"),
    service("SoormaIdentity", "Soorma/Identity", uses: ["Soorma", "Access"]),
    service("SoormaEvents", "Soorma/Events", uses: ["Soorma", "Queues"]),
    service("SoormaRegistry", "Soorma/Registry", uses: ["Soorma", "Agents", "Chats"]),
    service("SoormaMemory", "Soorma/Memory", uses: ["Soorma", "Search"]),
    service("SoormaTracker", "Soorma/Tracker", uses: ["Soorma", "SoormaMemory"]),
]

/// Everything that a node consists of but sockets and files: what the simulator and most tests run.
let parts: [Target.Dependency] =
    ["CRDT", "Gossip", "JSON", "Search", "Engine", "Deciding", "Queues", "API"]
    + services.map { .byName(name: $0.name) }
let node = parts + ["NodeCore"]

let package = Package(
    name: "hypha",
    products: [
        .executable(name: "hypha", targets: ["Node"]),
        .executable(name: "simulate", targets: ["Simulate"]),
    ],
    targets: services + [
        .target(name: "CRDT", swiftSettings: strict),
        .target(name: "Gossip", dependencies: ["CRDT"], swiftSettings: strict),
        // Headers of glibc that Swift's Glibc module leaves out (epoll, signalfd); no C is compiled.
        .systemLibrary(name: "CEpoll", path: "Sources/Transport/CEpoll"),
        .target(name: "Transport", dependencies: ["CEpoll"], exclude: ["CEpoll"], swiftSettings: strict),
        room("JSON", uses: ["CRDT"]),
        room("Search", uses: ["CRDT", "Gossip"]),
        room("Engine", uses: ["CRDT", "Gossip", "JSON"]),
        room("Deciding", uses: ["CRDT", "Gossip", "JSON", "Engine"]),
        room("Queues", uses: ["CRDT", "Gossip", "JSON", "Engine", "Deciding", "API"]),
        room("API", uses: ["JSON"]),
        room("NodeCore", "Core", uses: parts),
        room("Doors", uses: ["CRDT", "JSON", "API"]),
        room("Tools", uses: ["JSON", "Transport", "CEpoll"], embeds: ["Libraries/hypha.py", "Libraries/hypha.mjs"]),
        .executableTarget(
            name: "Node",
            dependencies: [
                "CRDT", "Gossip", "JSON", "Engine", "API", "NodeCore", "Doors", "Transport", "CEpoll", "Tools",
                "Console",
                "Access", "SoormaEvents", "SoormaIdentity", "Subjects",
            ],
            path: "Sources/Node/Shell", swiftSettings: strict, linkerSettings: standalone),
        .executableTarget(
            name: "Simulate", dependencies: node, path: "Simulations", exclude: ["Seeds.txt", "Mutants/Edits"],
            swiftSettings: strict),
        .testTarget(name: "CRDTTests", dependencies: ["CRDT"], swiftSettings: strict),
        .testTarget(name: "GossipTests", dependencies: ["CRDT", "Gossip"], swiftSettings: strict),
        .testTarget(name: "TransportTests", dependencies: ["Transport"], swiftSettings: strict),
        .testTarget(name: "NodeCoreTests", dependencies: node, swiftSettings: strict),
        .testTarget(
            name: "NodeTests", dependencies: node + ["Node", "Doors", "Tools", "Transport", "Fuzz"],
            swiftSettings: strict),
        // The targets that .ci/soak links with libFuzzer.
        .target(name: "Fuzz", dependencies: node + ["Transport"], path: "Tests/Fuzz", swiftSettings: strict),
        .testTarget(name: "SimulationTests", dependencies: node + ["Simulate"], swiftSettings: strict),
        .testTarget(name: "TidyTests", swiftSettings: strict),
        // The service that docs/internals/services.md shows how to write.
        .target(
            name: "PollsExample", dependencies: ["CRDT", "JSON", "Engine", "API"], path: "Tests/Examples/Polls",
            swiftSettings: strict),
        .testTarget(
            name: "ExamplesTests", dependencies: ["PollsExample", "CRDT", "Gossip", "JSON", "Engine", "API"],
            swiftSettings: strict),
    ]
)
