// swift-tools-version: 6.2
import PackageDescription

let package = Package(
    name: "hypha-examples",
    dependencies: [
        .package(url: "https://example.com/hypha.git", from: "0.1.0")
    ],
    targets: [
        .executableTarget(
            name: "replicated-map",
            dependencies: [
                .product(name: "CRDT", package: "hypha"),
                .product(name: "Gossip", package: "hypha"),
                .product(name: "Transport", package: "hypha"),
            ]),
        .executableTarget(name: "agent", dependencies: [.product(name: "HyphaClient", package: "hypha")]),
        .executableTarget(name: "tour", dependencies: [.product(name: "HyphaClient", package: "hypha")]),
    ]
)
