import Gossip
import JSON

/// Limits the work of delivering events to subscribers.
///
/// Subscribers normally get an event in the input that applies it. That work grows with the product of events and
/// subscriptions, so it has a limit. At the limit, delivery stops for the rest of the input, and all subscribers
/// continue from that position as resuming clients: they take turns reading the log, and return to their channels when
/// they have caught up.
struct FanOut: Sendable {
    /// The budget for delivery in one input, in work units (`Meter` steps).
    static let stepsPerInput = Meter.stepsPerUnit / 2

    private(set) var steps = 0
    /// The position of the first event that was not delivered in this input.
    private(set) var stoppedAt: Int?
    /// The last event loop iteration in which resuming clients were served, and the budget that they have left in it.
    var resuming: (turn: Instant?, slice: Meter.Slice) = (nil, .empty)
    /// When to continue with clients that were not served for lack of steps.
    var wake: Instant?
    /// A buffer for the channels that match the current event.
    var channels: [ChannelID] = []
    /// The subscribers without a cursor that have missed events in this input, and have yet to be told.
    var readersWithGaps: [SessionID] = []

    /// Counts the work of matching an event and of sending it on some channels. Returns false if that exceeds the limit
    /// of this input; the subscribers will then read the event from the log.
    mutating func admit(eventAt position: Int, bytes: Int, channels: Int, matchingSteps: Int) -> Bool {
        steps += matchingSteps + Self.steps(toCopy: bytes, to: channels)
        if steps > Self.stepsPerInput { stoppedAt = stoppedAt ?? position }
        return stoppedAt == nil
    }

    /// The same for an event of a live topic. It is lost if the result is false, so it gets a higher limit.
    mutating func admitLiveEvent(bytes: Int, channels: Int, matchingSteps: Int) -> Bool {
        steps += matchingSteps + Self.steps(toCopy: bytes, to: channels)
        return steps <= 2 * Self.stepsPerInput
    }

    /// The publisher's request is charged for the first copy of an event, so only further copies count here.
    private static func steps(toCopy bytes: Int, to channels: Int) -> Int {
        max(0, channels - 1) * (2 + bytes / Meter.bytesPerStep / 4)
    }

    /// Renews the budget at the end of an input. Returns the position at which delivery has stopped, if it has.
    mutating func finishInput() -> Int? {
        steps = 0
        return stoppedAt.take()
    }
}
