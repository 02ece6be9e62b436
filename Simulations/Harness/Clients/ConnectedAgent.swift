import Engine
import Gossip
import JSON
import NodeCore

/// An agent that behaves as a client of the SDKs does. It holds a WebSocket, on which it receives the messages of its
/// chats, and sends its requests to the same node.
final class ConnectedAgent {
    private enum Connection {
        case closed
        case opening(Worker)
        /// The node has confirmed the subscription.
        case open(Worker)
    }

    let name: String
    private unowned let cluster: Cluster
    private var connection = Connection.closed

    init(_ name: String, _ cluster: Cluster) { (self.name, self.cluster) = (name, cluster) }

    var credential: Credential { Credential(Name(name), .loopback) }

    /// The node that has confirmed the agent's connection; nil if it has none.
    var node: Node? {
        guard case .open(let socket) = connection, let session = socket.session else { return nil }
        return cluster.nodes[session.node]
    }

    private var socket: Worker? {
        switch connection {
        case .closed: nil
        case .opening(let socket), .open(let socket): socket
        }
    }

    /// Reads the connection, and returns the `data` of the chat messages that have arrived. If the connection is
    /// closed, opens one at `fallback`.
    @discardableResult
    func poll(orConnectTo fallback: Node?) -> [JSON] {
        var messages: [JSON] = []
        if let socket {
            for frame in exchange(&socket.frames, with: []) {
                switch frame["type"]?.text {
                case "subscribed": connection = .open(socket)
                case "event":
                    if frame["data"]?["topic"] == .string("Messages") {
                        messages.append(frame["data"]?["data"] ?? .null)
                    }
                case "error", "drain": cluster.closeSocket(socket)
                default: break
                }
            }
            if socket.session != nil { return messages }
        }
        connection = .closed
        if let fallback, fallback.takesClients {
            let subscription = #"{"type":"subscribe","ref":1,"filter":{"topic":"Messages"}}"#
            connection = .opening(cluster.openSocket(at: fallback.index, as: credential, subscription))
        }
        return messages
    }

    /// Closes the connection without any other notice, as the kernel does when the agent's process dies.
    func disconnect() {
        if let socket { cluster.closeSocket(socket) }
        connection = .closed
    }

    /// Sends a request to the agent's node, if it is connected. See `Cluster.send`.
    func send(
        _ request: Request, _ body: String = "", _ handle: @escaping (Response) throws(Violation) -> Void = { _ in }
    ) {
        if let node { cluster.send(request, body, by: credential, to: node, handle) }
    }

    /// The agent has no skills, so it gets no work of other clients.
    func register() { send(.put("/api/agents/\(name)"), #"{"status":"active"}"#) }
}
