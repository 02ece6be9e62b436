import CLISupport
import HyphaClient
import JSON
import Transport

/// Decides whether a file may use the name of an agent or a workflow in a cluster with tokens
/// (docs/reference/runner.md, "Names").
///
/// The nodes cannot decide that, because a runner may act as every agent and manage every workflow. So the runners record
/// the owners of their names in a protected namespace of shared context. An owner is the subject of a runner's token, so a
/// name survives restarts, edits, renamed files and new tokens. A runner that has an identical file is a replica, and
/// becomes an owner too. A name without a record is free unless another client uses it.
struct NameRegistry: Sendable {
    enum Kind: String { case agent, workflow }

    /// A name that a file may not use.
    struct Refusal: Error, CustomStringConvertible {
        let description: String
    }

    private struct Record: Equatable, JSONRecord {
        var owners: [String] = []
        /// The name of the file that defines it; empty if only the process of a Python file acts under it.
        var file = ""
        var digest = ""

        static let fields: [JSONField<Self>] = [
            .field("owners", \.owners, .list(of: .text)), .field("file", \.file, .text),
            .field("digest", \.digest, .text),
        ]
    }

    /// The records are in the private namespace of this agent, so no file may define it.
    private static let keeper = "hypha-run"
    private static let maximumOwners = 1_000
    private static let maximumHashedBytes = 256 << 20

    let cluster: Client
    let folder: FolderNames
    /// The names of `--take-over`.
    let takenOver: Set<String>

    /// Records that a file defines a name. An agent's name is also reserved in the folder.
    ///
    /// - Parameter isOwnDefinition: Whether a stored workflow is the one that the file defines.
    /// - Throws: `Refusal` if the name belongs to another file or client.
    func claim(
        _ kind: Kind, _ name: String, for path: String, isOwnDefinition: (JSONValue) -> Bool = { _ in false }
    ) async throws {
        let (old, new) = try await check(kind, name, for: path, isOwnDefinition: isOwnDefinition)
        if kind == .agent { try folder.reserve(name, for: path) }
        guard new != old else { return }
        try await store(new, kind, name)
        guard let old, !old.file.isEmpty, old.file != new.file || old.owners != new.owners else { return }
        RunnerContext.log(
            name,
            "is now defined by \(new.file) of \(Self.list(new.owners)), and was by \(old.file) of \(Self.list(old.owners))"
        )
    }

    /// Whether the process of a Python file may act as an agent that the file need not define.
    func mayAct(as agent: String, in path: String) async throws -> Bool {
        do {
            var (old, new) = try await check(.agent, agent, for: path) { _ in false }
            new.file = ""
            if old == nil || old?.owners != new.owners && takenOver.contains(agent) {
                try await store(new, .agent, agent)
            }
            return true
        } catch is Refusal { return false }
    }

    /// Returns the present record of a name, and the one that it has once the file uses it.
    private func check(_ kind: Kind, _ name: String, for path: String, isOwnDefinition: (JSONValue) -> Bool)
        async throws -> (old: Record?, new: Record)
    {
        guard kind != .agent || name != Self.keeper else {
            throw Refusal(description: "the name \(name) is reserved; rename the agent")
        }
        let subject = try await cluster.request(.get, "/api/access/me")["subject"]?.string ?? "operator"
        var new = Record(owners: [subject], file: AgentProgram.fileName(of: path), digest: try Self.digest(of: path))
        func refuse(_ reason: String) throws {
            guard !takenOver.contains(name) else { return }
            throw Refusal(
                description: "the \(kind) \(name) \(reason); rename it in \(new.file), or replace it deliberately with "
                    + "`hypha run --take-over \(name)`")
        }
        // A replica writes its record before it uses a name. In this order, its use is never taken for another client's.
        let use = try await use(of: kind, name, isOwnDefinition: isOwnDefinition)
        guard let old = try await record(kind, name) else {
            if let reason = use.reason { try refuse(reason) }
            if use.exists { RunnerContext.log(name, "exists already, and now belongs to \(new.file) of \(subject)") }
            return (nil, new)
        }
        guard old.owners.contains(subject) || old.digest == new.digest else {
            try refuse("belongs to the runner \(Self.list(old.owners))" + (old.file.isEmpty ? "" : ", in \(old.file)"))
            return (old, new)
        }
        guard old.file == new.file || !folder.mayDefine(kind, name, in: old.file) else {
            throw Refusal(description: "\(old.file) already defines the \(kind) \(name); rename one of them")
        }
        new.owners = old.owners.contains(subject) ? old.owners : old.owners.suffix(Self.maximumOwners - 1) + [subject]
        return (old, new)
    }

    /// Whether the cluster knows a name, and why a runner without a record may not take it.
    private func use(of kind: Kind, _ name: String, isOwnDefinition: (JSONValue) -> Bool) async throws
        -> (exists: Bool, reason: String?)
    {
        if kind == .workflow {
            guard let stored = try await find("/api/workflows/\(name)") else { return (false, nil) }
            return (true, isOwnDefinition(stored) ? nil : "was stored by another client")
        }
        let manifest = try await find("/api/agents/\(name)")
        if let token = try await find("/api/access/check?subject=\(name)&grant=read%20cluster%20status") {
            let ids = token["tokens"]?.elements?.compactMap { $0["id"]?.string } ?? []
            return (true, "belongs to a client with a token of its own, whose id is \(Self.list(ids))")
        }
        return (manifest != nil, manifest?["online_status"] == "online" ? "is run by another client" : nil)
    }

    private func record(_ kind: Kind, _ name: String) async throws -> Record? {
        try await find(Self.path(kind, name))?["value"].map { try Record(json: $0, .ignoringUnknownFields) }
    }

    private func store(_ record: Record, _ kind: Kind, _ name: String) async throws {
        do {
            try await cluster.request(.put, Self.path(kind, name), body: ["value": record.json])
        } catch let error as APIError where error.status == 403 { throw Problem(runnerLacks: error) }
    }

    private func find(_ path: Client.Path) async throws -> JSONValue? {
        do { return try await cluster.request(.get, path) } catch let error as APIError {
            if error.isAbsent { return nil }
            throw error.status == 403 ? Problem(runnerLacks: error) : error
        }
    }

    private static func path(_ kind: Kind, _ name: String) -> Client.Path {
        "/api/context/agent.\(keeper)/\(kind.rawValue).\(name)"
    }

    private static func digest(of path: String) throws -> String {
        try OpenSSL.shared.get().mac(Array(keeper.utf8), readFile(path, enough: maximumHashedBytes)).hex
    }

    private static func list(_ names: [String]) -> String {
        names.prefix(3).joined(separator: ", ") + (names.count > 3 ? " and \(names.count - 3) more" : "")
    }
}
