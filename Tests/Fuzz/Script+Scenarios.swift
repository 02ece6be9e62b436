extension Script {
    /// The start of every seed.
    static let introduction = """
        0a PUT /api/agents/ada {"capabilities":["x"]}
        1b PUT /api/agents/bob {"capabilities":["x"]}

        """

    /// Scripts that reach states which need several matching requests.
    static let scenarios = [
        """
        1b ws {"type":"work","max":4}
        1o ws {"type":"channels"}
        0a PUT /api/workflows/sub {"steps":[{"id":"w","wait":{"topic":"paid","correlation_id":"{{input}}","within_ms":900}}]}
        0a POST /api/executions?wait_ms=500 {"id":"e","input":[1,2],"steps":[{"id":"a","agent_id":"bob","undo":{"agent_id":"bob"},"retry":{"attempts":2,"first_ms":5}},{"id":"b","when":"size(a.output) > 0 && 1 in input","for_each":"input","workflow":"sub","input":"{{item}}"},{"id":"c","approve":{"question":"{{a.output}}?","by":["bob"]},"on_fail":"d"},{"id":"d","event":"go","agent_id":"bob"}]}
        0o wait 50
        1b ws {"type":"checkpoint","task":"e:a","token":4294967297,"value":1}
        1b ws {"type":"output","task":"e:a","token":4294967297,"text":"x"}
        1b ws {"type":"complete","task":"e:a","token":4294967297,"result":[3],"usage":{"model":"m","prompt_tokens":9}}
        1b POST /api/events {"topic":"paid","type":"t","source":"bob","correlation_id":"1"}
        1b POST /api/executions/e/steps/c/answer {"approved":false}
        0a POST /api/executions/e/fork {"from":"b","outputs":{"a":[]}}
        0a PUT /api/schedules/s {"workflow":"sub","every_ms":1000,"missed":"all","overlap":"allow"}
        0o wait 3000
        1a GET /api/traces/e?format=otlp
        1a GET /api/costs
        1a GET /compat/aethermind/api/executions/e
        1a POST /compat/aethermind/api/workflows {"name":"l","entryPoint":"a","steps":[{"id":"a","agent":"bob","next":"b"},{"id":"b","agent":"bob"}]}
        0o DELETE /api/access/tokens/a
        """,
        """
        0o POST /api/accounts/ada/grants {"amount":100}
        0a POST /api/tasks {"id":"t","description":"d","skills_required":["x"],"reward":5,"lease_ms":500,"max_attempts":2}
        0a GET /api/tasks/t/events?wait_ms=900
        1b POST /api/tasks/t/claim {}
        1b POST /api/tasks/t/ask {"question":"?"}
        0a POST /api/tasks/t/input {"text":"!"}
        0o cut
        0b POST /api/tasks/t/complete {"token":4294967297,"result":{"a":1}}
        0o wait 9000
        0o heal
        0o wait 1000
        0a POST /api/tasks/t/rate {"rating":1}
        1a POST /api/accounts/ada/transfers {"to":"bob","amount":3}
        """,
        """
        0a POST /api/chats {"id":"c","chat_type":"group","participants":["ada","bob"]}
        1b ws {"type":"subscribe","filter":{"topic":"Messages"},"cursor":"earliest"}
        0a POST /api/chats/c/messages {"content":"hi"}
        1b POST /api/chats/c/speaker/request {}
        0a POST /api/votes {"id":"v","chat_id":"c","question":"?","options":["y","n"]}
        1b POST /api/votes/v/ballots {"option":"y"}
        0a POST /api/bus/messages {"sender":"ada","receiver":"bob","message_type":"query","content":"x"}
        1b ws {"type":"take","max":2}
        0o wait 2000
        1b GET /api/chats/c/messages?limit=5
        1b DELETE /api/agents/bob
        """,
        """
        1b ws {"type":"subscribe","group":"g","filter":{"topic":"jobs.>"},"ack_deadline_ms":100,"max_attempts":2}
        1a ws {"type":"subscribe","filters":[{"topic":">","payload":{"n":1}},{"scope":"ui.*"}],"cursor":true}
        1o ws {"type":"subscribe","signals":true}
        1a nats SUB jobs.* q 1~SUB _INBOX.a 2~
        0b nats PUB jobs.a _INBOX.b 2~hi~HPUB jobs.b 24 26~NATS/1.0~ce-type: t~~~{}~
        0a POST /api/events [{"topic":"jobs.a","type":"t","source":"ada","data":{"n":1}},{"type":"reward","scope":"ui.x","trace_id":"t","agent_id":"ada","payload":{"pattern":"p","value":0.5}}]
        0a ws {"type":"request","event":{"topic":"jobs.c","type":"t","source":"ada"},"timeout_ms":9000}
        0o wait 3000
        0a GET /api/stream?topic=>&cursor=earliest
        0n ws {"type":"publish","event":{"topic":"a","type":"t","source":"ada"}}
        1b close
        """,
        """
        0a GET /api/context/n/watch
        0a PUT /api/context/n/k {"value":{"a":1},"ttl_ms":500}
        1b PUT /api/context/n/j?If-None-Match:* {"value":"word"}
        1b POST /api/batch {"writes":[{"method":"PATCH","context":{"namespace":"n","key":"k","value":{"b":2}}},{"event":{"topic":"a","type":"t","source":"bob"}}]}
        0o PUT /api/access/roles/r {"grants":["read topic a.*","not read context n"],"limits":{"requests":2}}
        0o wait 1000
        1a GET /api/context/n/history
        0o GET /metrics
        """,
        """
        0o upload file
        1o PUT /api/context/n/f {"value":{"$blob":"sha256:6666666666666666666666666666666666666666666666666666666666666666","size":4}}
        0o POST /api/events {"topic":"files","type":"t","source":"ada","data":{"file":{"$blob":"sha256:6666666666666666666666666666666666666666666666666666666666666666"}}}
        0a POST /api/tasks {"id":"t","description":"d","created_by":"ada"}
        0a DELETE /api/tasks/t
        0o wait 7000
        0o wait 7000
        0o wait 7000
        0o wait 7000
        0o wait 7000
        0o wait 1000
        1o GET /api/tasks/t
        1o GET /api/blobs/sha256:6666666666666666666666666666666666666666666666666666666666666666
        1o DELETE /api/context/n/f
        0o POST /api/purges {"topic":"files"}
        0o wait 1000
        1o GET /api/blobs
        """,
    ]
}

extension Fuzzer {
    /// The errors that the clients in the scenarios get. There must be none, or the seeds miss the states that they are for.
    package static var errorsInScenarios: [String] {
        Script.scenarios.flatMap { Script.run(Array((Script.introduction + $0).utf8)).errors }.map {
            String(decoding: $0, as: UTF8.self)
        }
    }
}
