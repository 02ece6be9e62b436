// swift-tools-version: 6.2
import PackageDescription

// Debug builds are set up for the shortest first build. CONTRIBUTING.md describes these two variables.
let isIncremental = Context.environment["BUILD_INCREMENTAL"] == "1"
let isOptimised = Context.environment["BUILD_OPTIMISED"] == "1"

func frontend(_ flags: String...) -> [String] { flags.flatMap { ["-Xfrontend", $0] } }
func debug(_ flags: [String]) -> SwiftSetting { .unsafeFlags(flags, .when(configuration: .debug)) }

/// All targets are built in Swift 6 mode, and a file must import each module whose members it uses.
let common: [SwiftSetting] = [
    .swiftLanguageMode(.v6), .enableUpcomingFeature("ExistentialAny"), .enableUpcomingFeature("MemberImportVisibility"),
    // Debug builds check exclusive access at run time. In a release build the checks would cost 5 % of a request.
    .unsafeFlags(["-enforce-exclusivity=unchecked"], .when(configuration: .release)),
    // Keeps values of a few words in registers. The default copies them through memory, to save code size.
    .unsafeFlags(frontend("-disable-aggressive-reg2mem"), .when(configuration: .release)),
    debug(frontend(isIncremental ? "-gline-tables-only" : "-gnone")),
    // Omits the compiler's checks of its own output, and the index of the standard library.
    debug(frontend("-disable-llvm-verify", "-sil-verify-none") + ["-index-ignore-system-modules"]),
]

/// Compiling a module as a whole takes much less processor time than compiling it file by file.
let wholeModule = ["-wmo", "-disable-batch-mode", "-no-emit-module-separately-wmo", "-num-threads", "2"]
let strict = common + [debug(isIncremental ? [] : wholeModule)]

/// For the three lowest modules, in which the tests spend most of their time. It keeps their assertions.
let optimised = debug(isOptimised ? ["-O", "-assert-config", "Debug"] : [])

/// Lets other modules inline and specialise a library's `package` functions. Cross-module optimisation covers only
/// symbols with public linkage, which this flag gives to all of them. Without it, an event costs 55 % more instructions.
let inlinable = SwiftSetting.unsafeFlags(["-enable-testing"], .when(configuration: .release))

/// The release build of a program runs on machines without Swift. It is also a tenth faster, because it calls the
/// runtime directly.
let standalone: [LinkerSetting] = [.unsafeFlags(["-static-stdlib"], .when(configuration: .release))]

/// A module in `Sources/Node`. It may import only the modules that it `uses`.
func module(
    _ name: String, _ path: String? = nil, uses: [Target.Dependency], excluding folders: [String] = [],
    embedsFiles: Bool = false, settings: [SwiftSetting] = []
) -> Target {
    .target(
        name: name, dependencies: uses, path: "Sources/Node/\(path ?? name)", exclude: folders,
        swiftSettings: strict + settings, plugins: embedsFiles ? ["EmbedFiles"] : [])
}

let kit: [Target.Dependency] = ["CRDT", "Gossip", "JSON", "Engine", "ServiceKit"]

/// A feature with routes of its own (docs/internals/services.md).
func service(_ name: String, in group: String, uses others: [Target.Dependency] = [], embedsFiles: Bool = false)
    -> Target
{
    module(name, "Services/\(group)/\(name)", uses: kit + others, embedsFiles: embedsFiles)
}

/// The protocol of another product. Only `NodeCore` and other adapters import it.
func adapter(_ name: String, _ path: String? = nil, uses others: [Target.Dependency] = []) -> Target {
    module(name, "Adapters/\(path ?? name)", uses: kit + others)
}

let features: [Target] = [
    service("Signals", in: "Swarm"),
    service("Agents", in: "Swarm", uses: ["Chats", "Work", "Mailboxes"]),
    service("Chats", in: "Swarm"),
    service("Votes", in: "Swarm", uses: ["Chats"]),
    service("Events", in: "Messaging"),
    service("Queues", in: "Messaging", uses: ["Access", "Events"]),
    service("Mailboxes", in: "Messaging"),
    service("Replies", in: "Messaging", uses: ["Events"]),
    service("Context", in: "State", uses: ["Search"]),
    service("Graph", in: "State"),
    service("Batch", in: "State", uses: ["Context", "Graph", "Events"]),
    service("Conversations", in: "State", uses: ["Context", "Batch", "Work"]),
    service("Blobs", in: "State"),
    module(
        "Work", "Services/Work", uses: kit + ["Access", "Accounts", "Spending", "ModelAPI"], excluding: ["Accounts"]),
    service("Accounts", in: "Work"),
    service("Models", in: "Models", uses: ["ModelAPI", "Spending", "Work"]),
    service("Spending", in: "Models", uses: ["ModelAPI"]),
    service("Access", in: "Operations"),
    service("Retention", in: "Operations", uses: ["Access", "Queues", "Mailboxes", "Work"]),
    service("Imports", in: "Operations"),
    service("Quarantine", in: "Operations"),
    service("Console", in: "Operations", embedsFiles: true),
    adapter("MCP", uses: ["PartFormats"]),
    adapter("A2A", uses: ["PartFormats"]),
    adapter("NATS"),
    adapter("CloudEvents"),
    adapter("Registry", uses: ["Agents", "Mailboxes"]),
    adapter("Aethermind", uses: ["Agents", "Work", "Spending"]),
    adapter("Soorma", "Soorma/Shared", uses: ["Access"]),
    adapter("SoormaIdentity", "Soorma/Identity", uses: ["Soorma", "Access"]),
    adapter("SoormaEvents", "Soorma/Events", uses: ["Soorma", "Queues", "Work"]),
    adapter("SoormaRegistry", "Soorma/Registry", uses: ["Soorma", "Agents", "Chats"]),
    adapter("SoormaMemory", "Soorma/Memory", uses: ["Soorma", "SoormaEvents", "Search", "Models"]),
    adapter("SoormaPlans", "Soorma/Plans", uses: ["Soorma", "Work"]),
    adapter("SoormaTracker", "Soorma/Tracker", uses: ["Soorma", "SoormaMemory"]),
]

/// A node without its sockets and files. The simulator and most tests run this.
let parts = kit + ["Search", "ModelAPI"] + features.map { .byName(name: $0.name) }
let node = parts + ["NodeCore"]

/// The core imports all features, so that a new one needs only its line above and its line in `Services.swift`.
let importingFeatures = SwiftSetting.unsafeFlags(
    features.flatMap { frontend("-import-module", $0.name) })

let system: [Target.Dependency] = ["JSON", "Transport", "CEpoll"]

/// The clients of a cluster and the daemons that are built on them.
let programs: [Target.Dependency] = ["HyphaClient", "CLISupport", "Gateway", "Runner", "Bridge"]

let package = Package(
    name: "hypha",
    products: [
        .executable(name: "hypha", targets: ["Server"]),
        .executable(name: "simulate", targets: ["Simulate"]),
        .library(name: "CRDT", targets: ["CRDT"]),
        .library(name: "Gossip", targets: ["Gossip"]),
        .library(name: "Transport", targets: ["Transport"]),
        .library(name: "HyphaClient", targets: ["HyphaClient"]),
    ],
    targets: features + [
        .target(name: "CRDT", swiftSettings: strict + [optimised, inlinable]),
        .target(name: "Gossip", dependencies: ["CRDT"], swiftSettings: strict + [optimised, inlinable]),
        // Headers of glibc that Swift's Glibc module leaves out (epoll, signalfd); no C is compiled.
        .systemLibrary(name: "CEpoll", path: "Sources/Transport/CEpoll"),
        .target(name: "Transport", dependencies: ["CEpoll"], exclude: ["CEpoll"], swiftSettings: strict + [inlinable]),
        module("JSON", uses: ["CRDT"], settings: [optimised]),
        module("Search", "ServiceKit/Search", uses: ["CRDT", "Gossip", "JSON"]),
        module("ModelAPI", "Services/Models/ModelAPI", uses: ["CRDT", "JSON"]),
        module("PartFormats", "Adapters/PartFormats", uses: ["CRDT", "JSON"]),
        module("Engine", uses: ["CRDT", "Gossip", "JSON"], settings: [inlinable]),
        module("ServiceKit", uses: ["CRDT", "Gossip", "JSON", "Engine"], excluding: ["Search"]),
        module("NodeCore", uses: parts, settings: [importingFeatures, inlinable]),
        module("HyphaClient", "Tools/Client", uses: system),
        module("CLISupport", "Tools/CLISupport", uses: system + ["CRDT", "HyphaClient"]),
        module("Gateway", "Tools/Gateway", uses: system + ["CRDT", "HyphaClient", "CLISupport", "ModelAPI"]),
        module("Runner", "Tools/Runner", uses: system + ["HyphaClient", "CLISupport", "PartFormats"]),
        module("Bridge", "Tools/Bridge", uses: system + ["HyphaClient", "CLISupport"]),
        module("Commands", "Tools/Commands", uses: system + programs),
        .executableTarget(
            name: "Server",
            dependencies: kit + [
                "NodeCore", "Transport", "CEpoll", "CLISupport", "Commands", "Console", "Access", "Blobs", "ModelAPI",
                "Imports",
            ],
            path: "Sources/Node/Server", swiftSettings: strict, linkerSettings: standalone,
            plugins: ["EmbedJavaScriptClient"]),
        .executableTarget(
            name: "Simulate", dependencies: node, path: "Simulations",
            exclude: ["README.md", "Seeds.txt", "Mutants/Edits"],
            swiftSettings: strict, linkerSettings: standalone),
        .plugin(name: "EmbedFiles", capability: .buildTool(), path: "Packaging/EmbedFiles"),
        .plugin(name: "EmbedJavaScriptClient", capability: .buildTool(), path: "Packaging/EmbedJavaScriptClient"),
        // Chooses between the fast run of the unit tests and the full one.
        .target(name: "Soak", path: "Tests/Soak", swiftSettings: strict),
        .testTarget(name: "CRDTTests", dependencies: ["CRDT", "Soak"], swiftSettings: strict),
        .testTarget(name: "GossipTests", dependencies: ["CRDT", "Gossip", "Soak"], swiftSettings: strict),
        .testTarget(name: "TransportTests", dependencies: ["Transport"], swiftSettings: strict),
        // Compiled as a whole, it would keep one core busy for minutes after all other modules are done.
        .testTarget(
            name: "NodeTests",
            dependencies: node + programs + ["Server", "Commands", "Transport", "Fuzz", "ExampleServices", "Soak"],
            swiftSettings: common),
        // The targets that .ci/soak links with libFuzzer.
        .target(name: "Fuzz", dependencies: node + ["Transport"], path: "Tests/Fuzz", swiftSettings: strict),
        .testTarget(name: "SimulationTests", dependencies: node + ["Simulate", "Soak"], swiftSettings: strict),
        .testTarget(name: "TidyTests", swiftSettings: strict),
        // The services of docs/internals/services.md.
        .target(name: "ExampleServices", dependencies: kit, path: "Tests/Examples/Services", swiftSettings: strict),
    ]
)
