%% A Mnesia node for the benchmark. It reads one command per line from stdin, prints one line of
%% numbers for each, and exits when stdin is closed. The last program argument is the record content.
%%   ping                          checks that the node is running
%%   make NODE...                  creates a cluster of the listed nodes
%%   write CLIENTS SECONDS BATCH   runs a closed-loop load and prints COUNT ELAPSED_US P50_US P99_US
%%   read KIND CLIENTS SECONDS     does the same with reads
%%   fill COUNT BATCH              writes COUNT transactions

-module(mnesia_node).
-export([main/0]).

-record(transaction, {id, content}).

main() ->
    [Content] = init:get_plain_arguments(),
    serve(list_to_binary(Content)).

serve(Content) ->
    case io:get_line("") of
        eof -> halt(0, [{flush, false}]);
        Line ->
            [Command | Words] = string:lexemes(Line, " \n"),
            Numbers = answer(Command, Words, Content),
            io:format("~s~n", [lists:join(" ", [integer_to_list(N) || N <- Numbers])]),
            serve(Content)
    end.

answer("ping", [], _) -> [];
answer("make", Names, _) ->
    Nodes = [list_to_atom(Name) || Name <- Names],
    [pong] = lists:usort([net_adm:ping(Node) || Node <- Nodes]),
    ok = mnesia:create_schema(Nodes),
    {_, []} = rpc:multicall(Nodes, mnesia, start, []),
    {atomic, ok} = mnesia:create_table(transaction, [
        {disc_copies, Nodes}, {majority, true}, {attributes, record_info(fields, transaction)}]),
    {_, []} = rpc:multicall(Nodes, mnesia, wait_for_tables, [[transaction], 10000]),
    [];
answer("write", Words, Content) ->
    [Clients, Seconds, Batch] = [list_to_integer(Word) || Word <- Words],
    load(Clients, Seconds, fun() -> write(Batch, Content) end);
answer("read", [Kind, Clients, Seconds], Content) ->
    Id = id(),
    {atomic, ok} = mnesia:sync_transaction(fun() -> put_one(Id, Content) end),
    Read = case Kind of
        "transaction" -> fun() -> {atomic, [_]} = mnesia:transaction(fun() -> get_one(Id) end) end;
        "dirty" -> fun() -> [_] = mnesia:dirty_read(transaction, Id) end
    end,
    load(list_to_integer(Clients), list_to_integer(Seconds), Read);
answer("fill", Words, Content) ->
    [Count, Batch] = [list_to_integer(Word) || Word <- Words],
    [write(Batch, Content) || _ <- lists:seq(1, Count div Batch)],
    [].

%% Returns once every node has committed and synced its log.
write(Batch, Content) ->
    {atomic, ok} = mnesia:sync_transaction(fun() ->
        [mnesia:write_lock_table(transaction) || Batch > 1],
        lists:foreach(fun(_) -> put_one(id(), Content) end, lists:seq(1, Batch))
    end),
    {Results, []} = rpc:multicall(mnesia:system_info(running_db_nodes), mnesia, sync_log, []),
    [ok] = lists:usort(Results).

%% Copy the content, or all records would share one binary.
put_one(Id, Content) -> mnesia:write(#transaction{id = Id, content = binary:copy(Content)}).

get_one(Id) -> mnesia:read(transaction, Id).

id() -> <<(erlang:system_time()):64, (erlang:unique_integer([positive])):64>>.

load(Clients, Seconds, Call) ->
    Started = now_us(),
    Until = Started + 1000000 * Seconds,
    Parent = self(),
    Workers = [spawn_monitor(fun() -> Parent ! {self(), call_until(Until, Call, [])} end)
        || _ <- lists:seq(1, Clients)],
    Times = lists:append([times_of(Worker) || Worker <- Workers]),
    Elapsed = now_us() - Started,
    Sorted = list_to_tuple(lists:sort(Times)),
    Count = tuple_size(Sorted),
    [Count, Elapsed | [element(ceil(Count * Percent / 100), Sorted) || Percent <- [50, 99]]].

times_of({Pid, Monitor}) ->
    receive
        {Pid, Times} -> erlang:demonitor(Monitor, [flush]), Times;
        {'DOWN', Monitor, process, Pid, Reason} -> error(Reason)
    end.

call_until(Until, Call, Times) ->
    case now_us() of
        Begun when Begun >= Until -> Times;
        Begun ->
            Call(),
            call_until(Until, Call, [now_us() - Begun | Times])
    end.

now_us() -> erlang:monotonic_time(microsecond).
