import CLISupport
import HyphaClient
import JSON
import Synchronization

/// Decides whether a file may use the name of an agent or a workflow in a cluster with tokens
/// (docs/reference/runner.md, "Names").
///
/// The nodes cannot decide that, because a runner may act as every agent and manage every workflow. So the runners record
/// the owners of their names in a protected namespace of shared context. An owner is the subject of a runner's token, so a
/// name survives restarts, edits, renamed files and new tokens, and replicas share it. A name without a record is free
/// unless another client uses it.
final class NameRegistry: Sendable {
    enum Kind: String { case agent, workflow }

    /// A name that a file may not use.
    struct Refusal: Error, CustomStringConvertible {
        let description: String
    }

    private struct Record: Equatable, JSONRecord {
        var owner = ""
        /// The name of the file that defines it; empty if only the process of a Python file acts under it.
        var file = ""

        static let fields: [JSONField<Self>] = [.field("owner", \.owner, .text), .field("file", \.file, .text)]
    }

    private struct Claim: Hashable {
        let kind: Kind, name: String
    }

    /// The records are in the private namespace of this agent, so no file may define it.
    private static let keeper = "hypha-run"

    private let cluster: Client
    private let folder: FolderNames
    /// The names of `--take-over`.
    private let takenOver: Set<String>
    /// The names that this runner's files have obtained.
    private let claims = Mutex<[Claim: Record]>([:])

    init(cluster: Client, folder: FolderNames, takenOver: Set<String>) {
        (self.cluster, self.folder, self.takenOver) = (cluster, folder, takenOver)
    }

    /// Records that a file defines a name. An agent's name is also reserved in the folder.
    ///
    /// - Parameter isOwnDefinition: Whether a stored workflow is the one that the file defines. Any agent can copy a
    ///   definition, so only a runner with an operator's token, as all of 0.3.0 had, takes the name then.
    /// - Throws: `Refusal` if the name belongs to another file or client.
    func claim(
        _ kind: Kind, _ name: String, for path: String, isOwnDefinition: (JSONValue) -> Bool = { _ in false }
    ) async throws {
        let (old, new) = try await check(kind, name, for: path, isOwnDefinition: isOwnDefinition)
        if kind == .agent { try folder.reserve(name, for: path) }
        if new != old { try await store(new, kind, name) }
        claims.withLock { $0[Claim(kind: kind, name: name)] = new }
        guard let old, !old.file.isEmpty, old != new else { return }
        RunnerContext.log(name, "is now defined by \(new.file) of \(new.owner), and was by \(old.file) of \(old.owner)")
    }

    /// Logs each name that another runner takes from this one, until the task is cancelled.
    func reportTakeovers() async throws {
        while true {
            try await Task.sleep(for: .seconds(10))
            for (claim, own) in claims.withLock({ $0 }) {
                if folder.mayDefine(claim.kind, claim.name, in: own.file) {
                    guard let now = try? await record(claim.kind, claim.name), now.owner != own.owner else { continue }
                    RunnerContext.log(
                        claim.name,
                        "was taken over by the runner \(now.owner); rename it in \(own.file), or take it back")
                }
                claims.withLock { if $0[claim] == own { $0[claim] = nil } }
            }
        }
    }

    /// Whether the process of a Python file may act as an agent that the file need not define.
    func mayAct(as agent: String, in path: String) async throws -> Bool {
        do {
            var (old, new) = try await check(.agent, agent, for: path) { _ in false }
            new.file = ""
            if old?.owner != new.owner { try await store(new, .agent, agent) }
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
        let me = try await cluster.request(.get, "/api/access/me")
        let (subject, isOperator) = (me["subject"]?.string ?? "operator", me["grants"] == ["everything"])
        let new = Record(owner: subject, file: AgentProgram.fileName(of: path))
        func refuse(_ reason: String, advice: String = "") throws {
            guard !takenOver.contains(name) else { return }
            throw Refusal(
                description:
                    "the \(kind) \(name) \(reason); \(advice)rename it in \(new.file), or replace it deliberately "
                    + "with `hypha run --take-over \(name)`")
        }
        // A replica writes its record before it uses a name. In this order, its use is never taken for another client's.
        let use = try await use(of: kind, name) { isOperator && isOwnDefinition($0) }
        guard let old = try await record(kind, name) else {
            if let reason = use.reason { try refuse(reason) }
            if use.exists { RunnerContext.log(name, "exists already, and now belongs to \(new.file) of \(subject)") }
            return (nil, new)
        }
        guard old.owner == subject else {
            try refuse(
                "belongs to the runner \(old.owner)" + (old.file.isEmpty ? "" : ", in \(old.file)"),
                advice: "to run a replica, use a token with the subject \(old.owner); otherwise ")
            return (old, new)
        }
        guard old.file == new.file || !folder.mayDefine(kind, name, in: old.file) else {
            throw Refusal(description: "\(old.file) already defines the \(kind) \(name); rename one of them")
        }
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
        if try await find("/api/prompt-agents/\(name)") != nil { return (true, "is a prompt agent") }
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

    private static func list(_ names: [String]) -> String {
        names.prefix(3).joined(separator: ", ") + (names.count > 3 ? " and \(names.count - 3) more" : "")
    }
}
