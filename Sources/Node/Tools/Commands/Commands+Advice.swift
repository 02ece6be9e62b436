import CLISupport
import HyphaClient

extension Commands {
    /// The verbs that need no existing item of their noun. If they miss something, it is of another kind.
    private static let verbsWithoutItem = ["list", "create", "post", "publish", "put", "send", "set"]

    /// Adds the noun's list to the error of a command whose item does not exist. Returns other errors as they are.
    static func advise(on error: any Error, of page: HelpPage) -> any Error {
        guard let refusal = error as? APIError, refusal.isAbsent, refusal.reason == nil else { return error }
        guard let verb = page.verb, !verbsWithoutItem.contains(verb) else { return error }
        let list = "\(page.firstWord) list"
        let groups = [swarm, nodes, events, sharedData, retention, work, models, access, keys]
        guard groups.joined().contains(where: { $0.page.name == list }) else { return error }
        return Problem("\(printable(refusal.problem)); see `hypha \(list)`")
    }
}
