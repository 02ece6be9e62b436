import CLISupport
import Synchronization

/// The names that the files of one folder define.
final class FolderNames: Sendable {
    private enum Definitions {
        /// The file has changed, and has not loaded yet.
        case unknown
        case known(agents: Set<String>, workflows: Set<String>)
    }

    /// The path of the file that runs each agent.
    private let owners = Mutex<[String: String]>([:])
    /// By the name of the file.
    private let definitions = Mutex<[String: Definitions]>([:])

    /// Refuses a name that another file uses.
    func reserve(_ agent: String, for path: String) throws(Problem) {
        let owner = owners.withLock { owners in
            owners[agent] = owners[agent] ?? path
            return owners[agent] ?? path
        }
        guard owner == path else { throw Problem("\(owner) already defines the agent \(agent); rename one of them") }
    }

    func release(namesOf path: String) { owners.withLock { $0 = $0.filter { $0.value != path } } }

    func noteChange(of file: String, exists: Bool) { definitions.withLock { $0[file] = exists ? .unknown : nil } }

    /// Has no effect for a file that was deleted meanwhile.
    func noteDefinitions(of file: String, agents: [String], workflows: [String]) {
        definitions.withLock {
            if $0[file] != nil { $0[file] = .known(agents: Set(agents), workflows: Set(workflows)) }
        }
    }

    /// True also while the file loads or fails to, so that no other file gets its names by starting faster.
    func mayDefine(_ kind: NameRegistry.Kind, _ name: String, in file: String) -> Bool {
        switch definitions.withLock({ $0[file] }) {
        case nil: false
        case .unknown: true
        case .known(let agents, let workflows): (kind == .agent ? agents : workflows).contains(name)
        }
    }
}
