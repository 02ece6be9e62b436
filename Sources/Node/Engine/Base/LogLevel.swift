import CRDT
import Gossip

/// The severity of a log line. The whole node uses the gossip layer's scale.
package typealias LogLevel = Severity
