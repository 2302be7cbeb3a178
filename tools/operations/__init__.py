"""What an operator can do, each action once. The command line and the console only parse its input and present it.

An operation is `async def name(client: Client, guard: Guard, ...) -> Result[...]`, in the module of its noun.
"""
